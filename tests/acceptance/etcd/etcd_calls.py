"""Clients of etcd's API over gRPC and over JSON, with one interface. They never retry.

A method is named as in the API, and takes the fields of its request: `client.Put(key=b"k")`.
The package aetcd provides the messages, except those of the Lock and Election services.
"""

import json
import queue
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial

import grpc
import pytest
import requests
from aetcd.rpc import kv_pb2, rpc_pb2
from google.protobuf import (
    descriptor_pb2,
    descriptor_pool,
    json_format,
    message_factory,
)
from grpc import StatusCode
from harness import TIMEOUT_S

PUT, DELETE = kv_pb2.Event.PUT, kv_pb2.Event.DELETE
EVERYTHING = {"key": b"\0", "range_end": b"\0"}
# The TTL of a lease that outlives every test.
HOUR_S = 3600

COMPACTED = StatusCode.OUT_OF_RANGE, "etcdserver: mvcc: required revision has been compacted"
NO_LEADER = StatusCode.UNAVAILABLE, "etcdserver: no leader"
NO_LEASE = StatusCode.NOT_FOUND, "etcdserver: requested lease not found"

JSON_PATHS = {
    "Range": "kv/range",
    "Put": "kv/put",
    "DeleteRange": "kv/deleterange",
    "Txn": "kv/txn",
    "Compact": "kv/compaction",
    "Watch": "watch",
    "LeaseGrant": "lease/grant",
    "LeaseRevoke": "lease/revoke",
    "LeaseKeepAlive": "lease/keepalive",
    "LeaseTimeToLive": "lease/timetolive",
    "LeaseLeases": "lease/leases",
    "MemberList": "cluster/member/list",
    "Status": "maintenance/status",
    "Alarm": "maintenance/alarm",
    "Defragment": "maintenance/defragment",
    "Authenticate": "auth/authenticate",
    "Lock": "lock/lock",
    "Unlock": "lock/unlock",
    "Campaign": "election/campaign",
    "Proclaim": "election/proclaim",
    "Leader": "election/leader",
    "Observe": "election/observe",
    "Resign": "election/resign",
}


def describe_service(package, service, messages, methods):
    """Build a service's descriptor. The fields of each message are numbered in order from 1."""
    file = descriptor_pb2.FileDescriptorProto(name=package, package=package, syntax="proto3")
    file.dependency.extend([rpc_pb2.DESCRIPTOR.name, kv_pb2.DESCRIPTOR.name])
    for name, fields in messages.items():
        message = file.message_type.add(name=name)
        for number, (field, kind) in enumerate(fields.items(), 1):
            described = {bytes: {"type": "TYPE_BYTES"}, int: {"type": "TYPE_INT64"}}
            message.field.add(name=field, number=number, **described.get(kind, {"type_name": kind}))
    file.service.add(name=service, method=methods)
    pool = descriptor_pool.Default()
    return pool.AddSerializedFile(file.SerializeToString()).services_by_name[service]


def method(name, request, response, **options):
    return {"name": name, "input_type": request, "output_type": response, **options}


HEADER = {"header": ".etcdserverpb.ResponseHeader"}
LOCK = describe_service(
    "v3lockpb",
    "Lock",
    {
        "Claim": {"name": bytes, "lease": int},
        "Grant": HEADER | {"key": bytes},
        "Release": {"key": bytes},
        "Done": HEADER,
    },
    [method("Lock", "Claim", "Grant"), method("Unlock", "Release", "Done")],
)
ELECTION = describe_service(
    "v3electionpb",
    "Election",
    {
        "Term": {"name": bytes, "key": bytes, "rev": int, "lease": int},
        "Claim": {"name": bytes, "lease": int, "value": bytes},
        "Grant": HEADER | {"leader": "Term"},
        "News": {"leader": "Term", "value": bytes},
        "Question": {"name": bytes},
        "Answer": HEADER | {"kv": ".mvccpb.KeyValue"},
        "Release": {"leader": "Term"},
        "Done": HEADER,
    },
    [
        method("Campaign", "Claim", "Grant"),
        method("Proclaim", "News", "Done"),
        method("Leader", "Question", "Answer"),
        method("Observe", "Question", "Answer", server_streaming=True),
        method("Resign", "Release", "Done"),
    ],
)
SERVICES = (*rpc_pb2.DESCRIPTOR.services_by_name.values(), LOCK, ELECTION)
METHODS = {it.name: it for service in SERVICES for it in service.methods}


def request_type(name):
    return message_factory.GetMessageClass(METHODS[name].input_type)


def response_type(name):
    return message_factory.GetMessageClass(METHODS[name].output_type)


def as_json(message):
    return json_format.MessageToDict(message, preserving_proto_field_name=True)


def prefix(key):
    return {"key": key, "range_end": key[:-1] + bytes([key[-1] + 1])}


def put(key, value=b"", **fields):
    """An operation of a transaction."""
    return {"request_put": {"key": key, "value": value, **fields}}


class EtcdError(Exception):
    """Its arguments are the status code and the text."""

    http_status = None


@contextmanager
def refused(code, text):
    with pytest.raises(EtcdError) as caught:
        yield
    assert caught.value.args == (code, text)


class Client(ExitStack):
    """What both transports share. `metadata` goes with every later call."""

    def __init__(self):
        super().__init__()
        self.metadata = {}

    def __getattr__(self, name):
        if name not in METHODS:
            raise AttributeError(name)
        return partial(self.call, name)

    def log_in(self, name, password):
        self.metadata["token"] = self.Authenticate(name=name, password=password).token
        return self

    def revision(self):
        return self.Range(key=b"\0").header.revision

    def get(self, key, **options):
        return next((kv.value for kv in self.Range(key=key, **options).kvs), None)

    def keys(self, start):
        return [kv.key for kv in self.Range(**prefix(start), keys_only=True).kvs]

    def lease(self, ttl_s=HOUR_S):
        return self.LeaseGrant(TTL=ttl_s).ID

    def put_all(self, keys, value=b"", **fields):
        for first in range(0, len(keys), 128):
            self.Txn(success=[put(key, value, **fields) for key in keys[first : first + 128]])

    def watch(self, **fields):
        """Open a stream with one watch, and read the confirmation."""
        stream = self.open("Watch", create_request=fields)
        created = stream.read()
        assert created.created and not created.canceled, created
        return stream


class Stream:
    def events_until(self, revision):
        events = []
        while not events or events[-1].kv.mod_revision < revision:
            response = self.read()
            assert not response.canceled, response
            if events and response.events:
                first, last = response.events[0].kv, events[-1].kv
                assert first.mod_revision > last.mod_revision, "a revision is split or repeated"
            events += response.events
        return events


@contextmanager
def grpc_errors():
    try:
        yield
    except grpc.RpcError as error:
        raise EtcdError(error.code(), error.details()) from None


class Grpc(Client):
    """One connection."""

    def __init__(self, node, ca=None, certificate=None, options=None):
        super().__init__()
        options = {
            "grpc.enable_http_proxy": 0,
            "grpc.enable_retries": 0,
            "grpc.max_receive_message_length": -1,
            "grpc.use_local_subchannel_pool": 1,
            **(options or {}),
        }.items()
        if ca:
            files = (ca, certificate.with_suffix(".key"), certificate) if certificate else (ca,)
            credentials = grpc.ssl_channel_credentials(*(file.read_bytes() for file in files))
            self.channel = grpc.secure_channel(node.http_address, credentials, options)
        else:
            self.channel = grpc.insecure_channel(node.http_address, options)
        self.callback(self.channel.close)

    def stub(self, kind, name):
        path = f"/{METHODS[name].containing_service.full_name}/{name}"
        return kind(path, request_type(name).SerializeToString, response_type(name).FromString)

    def begin(self, name, /, **fields):
        """Start a call, and return its future."""
        return self.stub(self.channel.unary_unary, name).future(
            request_type(name)(**fields), TIMEOUT_S, tuple(self.metadata.items())
        )

    def call(self, name, /, **fields):
        if METHODS[name].server_streaming:
            stream = self.open(name, **fields)
            try:
                return stream.read()
            finally:
                stream.close()
        with grpc_errors():
            return self.stub(self.channel.unary_unary, name)(
                request_type(name)(**fields), TIMEOUT_S, tuple(self.metadata.items())
            )

    def open(self, name, /, **fields):
        stream = GrpcStream(self, name)
        self.callback(stream.close)
        stream.send(**fields)
        if not METHODS[name].client_streaming:
            stream.half_close()
        return stream


class GrpcStream(Stream):
    """It takes a response from the connection only during `read`."""

    def __init__(self, client, name):
        self.name, self.requests, self.reader = name, queue.SimpleQueue(), ThreadPoolExecutor(1)
        self.responses = client.stub(client.channel.stream_stream, name)(
            iter(self.requests.get, None), metadata=tuple(client.metadata.items())
        )

    def send(self, **fields):
        self.requests.put(request_type(self.name)(**fields))

    def half_close(self):
        self.requests.put(None)

    def read(self):
        """Return the next response, or None if the stream has ended without an error."""
        with grpc_errors():
            return self.reader.submit(next, self.responses, None).result(TIMEOUT_S)

    def close(self):
        self.responses.cancel()
        self.half_close()
        self.reader.shutdown()


def json_error(body, http_status):
    # In a stream, etcd before 3.6 names the field `grpc_code`.
    number = body.get("code", body.get("grpc_code"))
    codes = {code.value[0]: code for code in StatusCode}
    assert number in codes, f"not an error of etcd: {http_status} {body}"
    error = EtcdError(codes[number], body["message"])
    error.http_status = http_status
    return error


class Json(Client):
    def __init__(self, node, ca=None, certificate=None):
        super().__init__()
        self.url = f"{'https' if ca else 'http'}://{node.http_address}"
        self.session = self.enter_context(requests.Session())
        self.session.trust_env = False
        self.session.verify = ca and str(ca)
        self.session.cert = certificate and (certificate, certificate.with_suffix(".key"))

    def post(self, name, fields, **options):
        headers = {
            "Authorization" if key == "token" else f"Grpc-Metadata-{key}": value
            for key, value in self.metadata.items()
        }
        body = json.dumps(as_json(request_type(name)(**fields)))
        url = f"{self.url}/v3/{JSON_PATHS[name]}"
        return self.session.post(url, body, headers=headers, timeout=TIMEOUT_S, **options)

    def call(self, name, /, **fields):
        response = self.post(name, fields)
        body = response.json()
        if METHODS[name].server_streaming:
            return parse_streamed(name, body, response.status_code)
        if not response.ok:
            raise json_error(body, response.status_code)
        return parse(name, body)

    def open(self, name, /, **fields):
        return JsonStream(name, self.enter_context(self.post(name, fields, stream=True)))


def parse(name, body):
    """Clients read the JSON directly, so it must have exactly the form that etcd gives it."""
    message = json_format.ParseDict(body, response_type(name)(), ignore_unknown_fields=True)
    # The messages of aetcd lack the fields that etcd 3.6 has added to Status.
    assert name == "Status" or as_json(message) == body
    return message


def parse_streamed(name, body, http_status):
    if "result" not in body:
        if isinstance(body.get("error"), dict):
            # APISIX's client crashes if this field is missing.
            assert body["error"]["http_status"]
        raise json_error(body["error"] if isinstance(body.get("error"), dict) else body, http_status)
    return parse(name, body["result"])


class JsonStream(Stream):
    def __init__(self, name, response):
        self.name, self.response = name, response
        self.lines = filter(None, response.iter_lines(chunk_size=None))

    def read(self):
        line = next(self.lines, None)
        return line and parse_streamed(self.name, json.loads(line), self.response.status_code)

    def close(self):
        self.response.close()
