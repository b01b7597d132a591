"""Real S3 servers on loopback, and a proxy that makes one fail."""

import http.client
import json
import os
import re
import shutil
import socket
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from harness import HOST, TIMEOUT_S, wait_for

KEY, SECRET, BUCKET = "test-key", "test-secret", "bucket"


def program(name):
    path = os.environ.get(name.upper()) or shutil.which(name)
    if not path:
        pytest.skip(f"{name.upper()} does not name the program {name}")
    return path


def aws_variables(url):
    """The variables that make the tools use only this store."""
    return {
        "AWS_ENDPOINT_URL": url,
        "AWS_ACCESS_KEY_ID": KEY,
        "AWS_SECRET_ACCESS_KEY": SECRET,
        "AWS_EC2_METADATA_DISABLED": "true",
    }


class Store:
    """A server of the given kind with one empty bucket. `owner` is a `Cluster`."""

    def __init__(self, owner, kind):
        self.kind, self.port, data = kind, owner.reserve_port(), owner.root / "objects"
        data.mkdir()
        if kind == "rclone":
            command = [program("rclone"), "serve", "s3", data, f"--addr={HOST}:{self.port}"]
            command += [f"--auth-key={KEY},{SECRET}", "--config=/dev/null"]
        else:
            identity = {"name": "test", "credentials": [{"accessKey": KEY, "secretKey": SECRET}]}
            users = {"identities": [identity | {"actions": ["Admin", "Read", "Write", "List"]}]}
            (config := owner.root / "users.json").write_text(json.dumps(users))
            command = [program("weed"), "server", f"-dir={data}", f"-ip={HOST}", f"-ip.bind={HOST}"]
            command += [
                "-s3",
                f"-s3.config={config}",
                f"-s3.port={self.port}",
                "-s3.port.iceberg=0",
            ]
            command += [
                "-master.telemetry=false",
                "-master.volumeSizeLimitMB=256",
                "-volume.max=100",
            ]
            command += ["-volume.minFreeSpace=0", f"-s3.port.grpc={owner.reserve_port()}"]
            for part in ("master", "volume", "filer"):
                command += [f"-{part}.port{it}={owner.reserve_port()}" for it in ("", ".grpc")]
        with (owner.root / "store.log").open("wb") as log:
            environment = {"PATH": os.environ["PATH"], "HOME": str(owner.root)}
            process = subprocess.Popen(
                command, stdout=log, stderr=log, cwd=owner.root, env=environment
            )
        owner.callback(process.wait)
        owner.callback(process.kill)
        wait_for(
            "the object store", lambda: socket.create_connection((HOST, self.port)).close() or 1, 90
        )
        self.client("mkdir", "")

    def client(self, verb, key, *arguments, source=None, timeout_s=TIMEOUT_S):
        """Run rclone on a key in the bucket, as an independent client. Returns its output."""
        options = f"provider=Other,endpoint='http://{HOST}:{self.port}',access_key_id={KEY}"
        remote = f":s3,{options},secret_access_key={SECRET}:{BUCKET}/{key}"
        command = [program("rclone"), verb, "--config=/dev/null", *filter(None, [source]), remote]
        return subprocess.check_output([*command, *arguments], timeout=timeout_s, env={})

    def keys(self, prefix):
        return sorted(self.client("lsf", prefix, "-R", "--files-only").decode().splitlines())


class Server(ThreadingHTTPServer):
    """Answers each request with the status, headers and body that `answer` returns for it.

    For `None` it closes the connection.
    """

    daemon_threads = True

    def __init__(self, owner, answer, tls=None):
        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"
            disable_nagle_algorithm = True

            def serve(self):
                # A request that has come through an HTTP proxy has the whole URL.
                self.path = re.sub(r"^http://[^/]*", "", self.path)
                self.body = self.rfile.read(int(self.headers.get("content-length", 0)))
                if not (reply := answer(self)):
                    self.close_connection = True
                    return
                status, headers, body = reply
                self.send_response_only(status)
                for name, value in headers.items():
                    if name.lower() not in ("content-length", "transfer-encoding", "connection"):
                        self.send_header(name, value)
                self.send_header("content-length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)

            do_GET = do_PUT = do_POST = do_HEAD = do_DELETE = serve

        super().__init__((HOST, 0), Handler)
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        self.url = f"{'https' if tls else 'http'}://{HOST}:{self.server_port}"
        threading.Thread(target=self.serve_forever, args=[0.01], daemon=True).start()
        owner.callback(self.server_close)
        owner.callback(self.shutdown)

    def handle_error(self, request, client_address):
        """Clients that are killed or that time out are part of the tests."""


def error(status, code, headers=None):
    return (
        status,
        headers or {},
        f"<Error><Code>{code}</Code><Message>test</Message></Error>".encode(),
    )


class Proxy(Server):
    """Passes requests to a store through `filter`, which tests replace."""

    def __init__(self, owner, store, tls=None):
        self.store, self.requests, self.filter = store, [], self.forward
        super().__init__(owner, self.record, tls)

    def record(self, request):
        self.requests.append((request.command, request.path, len(request.body), request.headers))
        return self.filter(request)

    def forward(self, request):
        connection = http.client.HTTPConnection(HOST, self.store.port, timeout=TIMEOUT_S)
        try:
            connection.request(request.command, request.path, request.body or None, request.headers)
            reply = connection.getresponse()
            return reply.status, dict(reply.getheaders()), reply.read()
        finally:
            connection.close()
