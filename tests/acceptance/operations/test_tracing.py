"""Exported spans, decoded with the official OpenTelemetry protobuf definitions."""

import itertools
import socket
import threading
import time
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
import requests
from harness import HOST, STOPWATCH, TIMEOUT_S, encode, wait_for, wait_for_log
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import (
    ExportTraceServiceRequest,
    ExportTraceServiceResponse,
)
from opentelemetry.proto.trace.v1.trace_pb2 import Span, Status

TRACE, PARENT = "0af7651916cd43dd8448eb211c80319c", "b7ad6b7169203331"
SAMPLED = f"00-{TRACE}-{PARENT}-01"


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        assert (self.path, self.headers["Content-Type"]) == ("/v1/traces", "application/x-protobuf")
        body = self.rfile.read(int(self.headers["Content-Length"]))
        (group,) = ExportTraceServiceRequest.FromString(body).resource_spans
        self.server.resource = {a.key: a.value.string_value for a in group.resource.attributes}
        self.server.requests.append((time.monotonic(), body))
        status, headers, reply = next(self.server.responses, (200, {}, b""))
        if status is None:
            return
        if status == 200:
            self.server.spans += [span for scope in group.scope_spans for span in scope.spans]
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(reply)


class Collector(HTTPServer):
    def __init__(self):
        super().__init__((HOST, 0), Handler)
        self.spans, self.resource, self.requests = [], {}, []
        # The status (None disconnects), headers and body of the next responses.
        self.responses = iter(())

    def trace(self, name):
        """Wait for a command's span, and return it with its stages."""
        (root,) = wait_for(name, lambda: [span for span in self.spans if span.name == name])
        return root, [span for span in self.spans if span.parent_span_id == root.span_id]


@pytest.fixture
def collector():
    with Collector() as server:
        threading.Thread(target=server.serve_forever, args=(0.02,)).start()
        yield server
        server.shutdown()


def tracing(listener, ratio):
    port = listener.getsockname()[1]
    return {"tracing.endpoint": f"http://{HOST}:{port}", "tracing.sample_ratio": ratio}


def send(node, method, parent):
    headers = {"traceparent": parent}
    assert requests.request(method, node.url + "/kv/k?raw", headers=headers, timeout=TIMEOUT_S).ok


def dropped(node):
    return requests.get(node.url + "/stats", timeout=TIMEOUT_S).json()["spans_dropped_total"]


def test_write_on_a_follower_continues_the_trace(new_cluster, collector):
    follower = new_cluster(3, tracing(collector.socket, 0)).start().leader_first()[1]
    send(follower, "PUT", SAMPLED)
    root, stages = collector.trace("set")
    assert (root.parent_span_id.hex(), root.kind) == (PARENT, Span.SPAN_KIND_SERVER)
    assert [span.name for span in stages] == ["receive", "forward", "commit", "apply", "reply"]
    assert {span.trace_id.hex() for span in collector.spans} == {TRACE}
    assert len({span.span_id for span in collector.spans}) == 6
    for first, second in itertools.pairwise(stages):
        assert first.start_time_unix_nano <= first.end_time_unix_nano == second.start_time_unix_nano
    assert time.time_ns() - 60e9 < root.start_time_unix_nano < root.end_time_unix_nano
    assert collector.resource["service.name"] == "raftkv"
    assert collector.resource["service.instance.id"] == str(follower.id)


def test_resp_commands_are_traced_after_a_reload(node, collector):
    node.call("SET", "k", "v")
    node.settings |= tracing(collector.socket, 1)
    node.write_config()
    node.call("CONFIG", "RELOAD")
    node.call("GET", "k")
    node.pipeline(("INCR", "k"))
    assert [span.name for span in collector.trace("get")[1]] == ["receive", "read", "reply"]
    assert collector.trace("incr")[0].status == Status(code=Status.STATUS_CODE_ERROR, message="ERR")
    assert "set" not in {span.name for span in collector.spans}


def test_unsampled_parent_is_honored_and_invalid_parent_ignored(new_node, collector):
    node = new_node(tracing(collector.socket, 1))
    send(node, "PUT", f"00-{TRACE}-{PARENT}-00")
    send(node, "GET", "invalid")
    assert collector.trace("kinfo")[0].parent_span_id == b""
    assert "set" not in {span.name for span in collector.spans}


@pytest.mark.measures
@pytest.mark.parametrize("failure", [pytest.param("refuses", marks=pytest.mark.slow), "hangs"])
def test_dead_collector_costs_only_spans(new_node, cleanup, failure):
    listener = cleanup.enter_context(socket.socket())
    listener.bind((HOST, 0))
    listener.settimeout(TIMEOUT_S)
    if failure == "hangs":
        listener.listen()
    node = new_node(tracing(listener, 1))
    if failure == "hangs":
        cleanup.enter_context(listener.accept()[0])
    clients = [node.connect() for _ in range(60)]
    if STOPWATCH:
        for client in clients:
            # This is shorter than the export timeout.
            client.settimeout(3)
    # These are more traces than the export queue holds. A client has only one at a time.
    for _ in range(70):
        for client in clients:
            client.sendall(encode(("GET", "k")))
        assert [client.read() for client in clients] == [None] * len(clients)
    wait_for("dropped spans", lambda: dropped(node))
    assert clients[0].call("SET", "k", "v") == "OK"
    if failure == "hangs":
        # The first export fails after six timeouts of 5 s, and no command has waited for that.
        assert "dropping spans" not in node.log.read_text()
    node.stop()


@pytest.fixture
def traced(new_node, collector):
    """A node that traces only what `send` asks for."""
    return new_node(tracing(collector.socket, 0))


@pytest.mark.slow
@pytest.mark.parametrize("status", [429, 502, 503, 504, None])
def test_transient_failure_is_retried(traced, collector, status):
    collector.responses = iter([(status, {}, b"")])
    send(traced, "PUT", SAMPLED)
    wait_for("a retry", lambda: collector.spans)
    (failed_at, first), (retried_at, second) = collector.requests
    assert first == second
    assert retried_at - failed_at >= 0.25
    assert "dropping spans" not in traced.log.read_text()


@pytest.mark.slow
@pytest.mark.parametrize("form", [str, lambda s: formatdate(time.time() + s + 1, usegmt=True)])
def test_retry_after_is_honored_across_a_reload(traced, collector, form):
    collector.responses = ((503, {"Retry-After": form(s)}, b"") for s in [2])
    send(traced, "PUT", SAMPLED)
    wait_for("an export", lambda: collector.requests)
    traced.call("CONFIG", "RELOAD")
    wait_for("a retry", lambda: collector.spans)
    assert collector.requests[1][0] - collector.requests[0][0] >= 1.9


def partial_success(rejected):
    details = {"rejected_spans": rejected, "error_message": "too old"}
    return 200, {}, ExportTraceServiceResponse(partial_success=details).SerializeToString()


def test_permanent_failure_is_counted_and_not_retried(traced, collector):
    # Each response with the number of spans that it loses. None stands for all of them.
    cases = [((status, {}, b""), None) for status in (307, 400, 404, 408, 413, 500, 501)]
    cases += [(partial_success(2), 2), (partial_success(0), 0), (partial_success(10**6), None)]
    cases += [((200, {}, b"\x0a\xff"), 0), ((202, {}, b""), 0), ((400, {}, b""), None)]
    collector.responses = (response for response, _ in cases)
    expected = 0
    for count, (_, lost) in enumerate(cases, 1):
        send(traced, "PUT", SAMPLED)
        wait_for("an export", lambda count=count: len(collector.requests) == count)
        (group,) = ExportTraceServiceRequest.FromString(collector.requests[-1][1]).resource_spans
        expected += len(group.scope_spans[0].spans) if lost is None else lost
    wait_for(f"{expected} dropped spans", lambda: dropped(traced) == expected)
    assert len({body for _, body in collector.requests}) == len(cases)


@pytest.mark.slow
def test_retries_back_off_and_end(traced, collector):
    collector.responses = itertools.repeat((503, {}, b""))
    send(traced, "PUT", SAMPLED)
    wait_for_log(traced.log, "dropping spans")
    wait_for("dropped spans", lambda: dropped(traced))
    gaps = [second[0] - first[0] for first, second in itertools.pairwise(collector.requests)]
    assert all(gap >= least for gap, least in zip(gaps, [0.25, 0.5, 1, 2, 4], strict=True))


def test_new_endpoint_ends_retries_and_keeps_the_count(traced, collector):
    collector.responses = itertools.repeat((503, {"Retry-After": "60"}, b""))
    send(traced, "PUT", SAMPLED)
    wait_for("an export", lambda: collector.requests)
    traced.settings["tracing.endpoint"] += "/other"
    traced.write_config()
    traced.call("CONFIG", "RELOAD")
    # The deadline is shorter than the wait for the first retry.
    wait_for("dropped spans", lambda: dropped(traced))


def test_reload_keeps_the_count_of_dropped_spans(traced, collector):
    collector.responses = iter([(400, {}, b"")])
    send(traced, "PUT", SAMPLED)
    before = wait_for("dropped spans", lambda: dropped(traced))
    traced.call("CONFIG", "RELOAD")
    time.sleep(1.3)  # The node samples the counter once per second.
    assert dropped(traced) >= before
