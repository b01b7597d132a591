"""The HTTP API, through curl, an HTTP library and bare sockets."""

import http.client
import itertools
import json
import shutil
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from email.utils import parsedate_to_datetime

import pytest
import requests
from harness import (
    HOST,
    KIB,
    LONG_REQUESTS,
    MIB,
    STOPWATCH,
    TIMEOUT_S,
    Cluster,
    Connection,
    paused,
    wait_for,
)
from large_values import BASIC_SIZES, COMMAND_LIMIT

PUT = b"PUT /kv/k?raw HTTP/1.1\r\nHost: localhost\r\n"
CHUNKED = PUT + b"Transfer-Encoding: chunked\r\n\r\n"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("http") / "cluster", 3, LONG_REQUESTS) as cluster:
        yield cluster.start()


@pytest.fixture
def follower(cluster):
    node = cluster.leader_first()[1]
    node.call("FLUSHALL")
    return node


@pytest.fixture
def wire(follower):
    with Connection() as connection:
        connection.connect((HOST, follower.http_port))
        yield connection


def send(node, request, **options):
    method, path = request.split()
    return requests.request(method, node.url + path, timeout=TIMEOUT_S, **options)


def ok(node, request, **options):
    response = send(node, request, **options)
    assert response.status_code == 200, response.text
    return response.json()


def error(response):
    detail = response.json()["error"]
    assert detail["message"]
    return response.status_code, detail["code"]


def batch(node, *operations):
    return send(node, "POST /batch", json={"operations": operations})


def curl(node, path, *arguments):
    if not shutil.which("curl"):
        pytest.skip("needs curl")
    command = ["curl", "-sS", "-w", "%{http_code}", node.url + path, *arguments]
    output = subprocess.check_output(command, text=True, timeout=TIMEOUT_S)
    return int(output[-3:]), json.loads(output[:-3]) if output[0] == "{" else output[:-3]


def read_head(wire):
    return int(wire.input.readline().split()[1]), http.client.parse_headers(wire.input)


def read_response(wire):
    status, headers = read_head(wire)
    return status, wire.input.read(int(headers.get("Content-Length", 0)))


@contextmanager
def watch(node, query, headers=None):
    def events(lines):
        while fields := dict(line.decode().split(": ", 1) for line in iter(lines.__next__, b"")):
            if "data" in fields:
                event = json.loads(fields["data"])
                assert int(fields["id"]) == event["revision"]
                yield event

    with send(node, f"GET /watch?{query}", headers=headers, stream=True) as response:
        assert response.headers["Content-Type"] == "text/event-stream", response.text
        yield events(response.iter_lines())


def test_curl_put_get_delete(follower):
    status, written = curl(follower, "/kv/hello", "-X", "PUT", "-d", '{"value":"world"}')
    value, revision = follower.call("GETREV", "hello")
    assert (status, written, value) == (200, {"key": "hello", "revision": revision}, b"world")
    assert curl(follower, "/kv/hello") == (200, written | {"value": "world"})
    assert f'ETag: "{revision}"' in curl(follower, "/kv/hello", "-I")[1]
    assert curl(follower, "/kv?prefix=&limit=&after=")[1]["items"][0]["value"] == "world"
    for deleted in (True, False):
        expected = {"key": "hello", "deleted": deleted}
        assert curl(follower, "/kv/hello", "-X", "DELETE") == (200, expected)
    assert curl(follower, "/kv/hello")[0] == 404


@pytest.mark.parametrize("method", ["GET", "POST"])
def test_curl_set_get_cas(follower, method):
    cas = ("/cas?key=x&old=42&value=43", "-X", method)
    assert curl(follower, "/get?key=x")[0] == curl(follower, *cas)[0] == 404
    assert curl(follower, "/set?key=x&value=42", "-X", method) == (200, "OK")
    assert curl(follower, *cas) == (200, "OK")
    assert curl(follower, *cas)[0] == 412
    assert curl(follower, "/get?key=x") == (200, "43")


def test_curl_batch(follower):
    body = '{"operations":[{"type":"set","key":"a","value":"1"},{"type":"get","key":"a"}]}'
    response = curl(follower, "/batch", "-d", body)
    written = {"key": "a", "revision": follower.call("GETREV", "a")[1]}
    assert response == (200, {"results": [written, written | {"value": "1"}]})


def test_curl_uploads_the_largest_value(new_cluster, tmp_path):
    follower = new_cluster(3, BASIC_SIZES | LONG_REQUESTS).start().leader_first()[1]
    file = tmp_path / "value"
    for size, status in [(8 * MIB, 200), (8 * MIB + 1, 413)]:
        file.write_bytes(b"x" * size)
        assert curl(follower, "/kv/k?raw", "-T", file)[0] == status
    assert len(curl(follower, "/kv/k?raw")[1]) == 8 * MIB


def test_ttl(follower):
    ok(follower, "PUT /kv/k", json={"value": "1", "ttl_ms": 600_000})
    ok(follower, "PUT /kv/k?keep_ttl", json={"value": "2"})
    assert 500_000 < ok(follower, "GET /kv/k")["ttl_ms"] <= 600_000
    ok(follower, "PUT /kv/k", json={"value": "3"})
    assert "ttl_ms" not in ok(follower, "GET /kv/k")
    assert send(follower, "POST /cas", data="key=k&old=3&value=4&ttl_ms=1").text == "OK"
    wait_for("expiry", lambda: send(follower, "GET /kv/k").status_code == 404)


def test_keys_and_values_are_bytes(follower):
    assert ok(follower, "PUT /kv/a/b%2F%20+%C3%A9?raw", data="")["key"] == "a/b/ +é"
    written = ok(follower, "PUT /kv/%FF", json={"value_base64": "AP8="})
    assert written["key_base64"] == "/w=="
    assert ok(follower, "GET /kv/%FF") == written | {"value_base64": "AP8="}
    assert send(follower, "GET /kv/%FF?raw").content == follower.call("GET", b"\xff") == b"\0\xff"


def test_list_pages(follower):
    follower.pipeline(*(("SET", key, "v") for key in ["a", "p/3", "p/1", "p/2", "q"]))
    first = ok(follower, "GET /kv?prefix=p/&limit=2")
    last = ok(follower, f"GET /kv?prefix=p/&limit=2&keys_only&after={first['next']}")
    items = [(item["key"], item.get("value")) for item in first["items"] + last["items"]]
    assert items == [("p/1", "v"), ("p/2", "v"), ("p/3", None)]
    assert last["next"] is None
    assert first["revision"] == follower.call("GETREV", "q")[1]


def test_db_selects_a_database_for_one_request(follower):
    if follower.pipeline(("SELECT", 1)) != ["OK"]:
        assert error(send(follower, "PUT /kv/k?raw&db=1", data="v")) == (400, "invalid")
        return
    with requests.Session() as session:
        assert session.put(follower.url + "/kv/k?raw&db=1", "v").ok
        assert session.get(follower.url + "/kv/k").status_code == 404
    assert follower.pipeline(("SELECT", 1), ("GET", "k")) == ["OK", b"v"]


def test_collection_is_listed_but_has_no_value(follower):
    follower.call("RPUSH", "k", b"\xff", *range(150))
    assert error(send(follower, "GET /kv/k")) == (409, "wrong_type")
    (item,) = ok(follower, "GET /kv")["items"]
    assert (item["type"], item["size"], len(item["elements"])) == ("list", 151, 100)
    assert {"base64": "/w=="} in item["elements"][0]


def test_preconditions(follower):
    create = {"If-None-Match": "*"}
    old = {"If-Match": send(follower, "PUT /kv/k?raw", data="1", headers=create).headers["ETag"]}
    new = {"If-Match": send(follower, "PUT /kv/k?raw", data="2", headers=old).headers["ETag"]}
    for request, headers in itertools.product(["PUT /kv/k?raw", "DELETE /kv/k"], [create, old]):
        assert error(send(follower, request, headers=headers)) == (412, "precondition_failed")
    assert ok(follower, "DELETE /kv/k", headers=new)["deleted"]
    for tag, status in [("*", 412), (f'"{2**63 - 1}"', 412), (f'"{2**63}"', 412), ("x", 400)]:
        assert send(follower, "PUT /kv/k?raw", headers={"If-Match": tag}).status_code == status


@pytest.mark.parametrize("options", [("-C", "100"), ("-H", "Content-Range: bytes 0-199/400")])
def test_partial_upload_is_refused(follower, tmp_path, options):
    follower.call("SET", "k", "whole")
    (tmp_path / "value").write_text('{"value":"v"}'.rjust(200))
    for path in ("/kv/k?raw", "/kv/k"):
        status, body = curl(follower, path, "-T", tmp_path / "value", *options)
        assert (status, follower.call("GET", "k")) == (400, b"whole")
        assert "Content-Range" in body["error"]["message"]


@pytest.mark.parametrize(
    ("codings", "status"), [([b"Identity"], 200), ([b"gzip"], 400), ([b"identity", b"gzip"], 400)]
)
def test_encoded_body_is_never_stored(wire, codings, status):
    wire.sendall(PUT + b"".join(b"Content-Encoding: %b\r\n" % c for c in codings) + b"\r\n")
    assert read_response(wire)[0] == status


def test_batch_is_atomic_and_ordered(follower):
    put = {"type": "set", "key": "a", "value": "1"}
    cas = {"type": "cas", "key": "a", "old": "1", "value": "2"}
    get, delete = ({"type": kind, "key": "a"} for kind in ("get", "delete"))
    for last, status in [(cas | {"key": "b"}, 412), (cas | {"old": "0"}, 412), ({"type": 1}, 400)]:
        assert batch(follower, put, last).status_code == status
    assert batch(follower, *[put] * 10_001).status_code == 413
    assert batch(follower, get).json()["results"] == [{"key": "a", "value": None}]
    results = batch(follower, put, cas, get, delete, get).json()["results"]
    assert results[2]["value"] == "2"
    assert results[3:] == [{"key": "a", "deleted": True}, {"key": "a", "value": None}]
    follower.call("SET", "a", 1)
    assert batch(follower, get, cas, get).json()["results"][2]["value"] == "2"


@pytest.mark.parametrize("size", [0, 10_000])
def test_batch_sizes(follower, size):
    response = batch(follower, *({"type": "set", "key": str(i), "value": ""} for i in range(size)))
    assert response.ok, response.text
    assert len(response.json()["results"]) == follower.call("DBSIZE") == size


@pytest.mark.parametrize(
    ("line", "body", "status", "cause"),
    [
        *(("PUT /kv/k", body, 400, "?raw") for body in ["", "v", "{}", '["v"]', '{"value":1}']),
        ("PUT /kv/k", '{"value":"v","ttl":1}', 400, "ttl"),
        ("PUT /kv/k", '{"value":"v","ttl_ms":0}', 400, "ttl_ms"),
        ("PUT /kv/k", '{"value_base64":"!"}', 400, "value_base64"),
        ("PUT /kv/k?raw&ttl=1", "v", 400, "ttl"),
        ("PUT /kv/k?raw&db=16", "v", 400, "db"),
        ("PUT /kv/?raw", "v", 400, "key"),
        ("POST /set", "key=k", 400, "value"),
        ("POST /set", "key=k&value=100%", 400, "percent"),
        ("POST /batch", '{"operations":[["set","k",null,"v",null,null,null,null]]}', 400, "body"),
        ("GET /kv?limit=0", "", 400, "limit"),
        ("GET /kv?consistency=eventual", "", 400, "consistency"),
        ("POST /kv/k", "", 405, "PUT"),
        ("GET /missing", "", 404, "route"),
    ],
)
def test_invalid_request_names_the_cause(follower, line, body, status, cause):
    response = send(follower, line, data=body)
    assert response.status_code == status
    assert cause in response.json()["error"]["message"]
    assert follower.call("DBSIZE") == 0


MALFORMED = {
    "resp": (b"*1\r\n$4\r\nPING\r\n", 400),
    "header": (PUT + b"no colon\r\n\r\n", 400),
    "two-lengths": (PUT + b"Content-Length: 1\r\nContent-Length: 2\r\n\r\nab", 400),
    "length-and-chunks": (PUT + b"Content-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n", 400),
    "negative-length": (PUT + b"Content-Length: -1\r\n\r\n", 400),
    "two-hosts": (PUT + b"Host: other.example\r\n\r\n", 400),
    "same-host-twice": (PUT + b"host: localhost\r\n\r\n", 400),
    "two-hosts-1.0": (b"GET /livez HTTP/1.0\r\nHost: a\r\nHost: b\r\n\r\n", 400),
    "host-list": (b"GET /livez HTTP/1.1\r\nHost: a, b\r\n\r\n", 400),
    "host-path": (b"GET /livez HTTP/1.1\r\nHost: a/b\r\n\r\n", 400),
    "target-user": (b"GET http://a@localhost/livez HTTP/1.1\r\nHost: localhost\r\n\r\n", 400),
    "large-target": (b"GET /" + b"x" * 64 * KIB, 414),
    "chunk-size": (CHUNKED + b"z\r\n", 400),
    "large-chunk": (CHUNKED + b"%x\r\n" % (COMMAND_LIMIT + 1), 413),
    "large-body": (PUT + b"Content-Length: %d\r\n\r\n" % (COMMAND_LIMIT + 1), 413),
    "large-header": (PUT + b"X: " + b"x" * 64 * KIB, 431),
    "many-headers": (PUT + b"X: x\r\n" * 100 + b"\r\n", 431),
}


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        *(pytest.param(*case, id=name) for name, case in MALFORMED.items()),
        pytest.param(PUT, 408, id="slow-head", marks=pytest.mark.slow),
        pytest.param(CHUNKED, 408, id="slow-body", marks=pytest.mark.slow),
    ],
)
def test_framing_error_closes_the_connection(follower, wire, data, expected):
    # The node waits 30 s for a body.
    wire.settimeout(30 + TIMEOUT_S)
    wire.sendall(data)
    status, body = read_response(wire)
    assert (status, set(json.loads(body)["error"])) == (expected, {"code", "message"})
    assert wire.input.read() == b""
    assert follower.call("DBSIZE") == 0


def test_pipelined_requests_are_answered_in_order(wire):
    template = PUT + b"Content-Length: 2\r\n\r\n%02d"
    for line in (b"HEAD /get?key=k", b"GET /missing", b"GET /get?key=k"):
        template += line + b" HTTP/1.1\r\nHost: localhost\r\n\r\n"
    wire.sendall(b"".join(template % i for i in range(20)))
    for i in range(20):
        assert read_response(wire)[0] == 200
        assert read_head(wire)[1]["Content-Length"] == "2"
        assert read_response(wire)[0] == 404
        assert read_response(wire) == (200, b"%02d" % i)


def test_chunked_body_after_100_continue(follower, wire):
    wire.sendall(PUT + b"Expect: 100-continue\r\nTransfer-Encoding: chunked\r\n\r\n")
    assert read_response(wire) == (100, b"")
    wire.sendall(b"2\r\nab\r\n1;x=y\r\nc\r\n0\r\nX: y\r\n\r\n")
    assert read_response(wire)[0] == 200
    assert follower.call("GET", "k") == b"abc"


@pytest.mark.parametrize(
    ("target", "host", "status"),
    [
        (b"http://localhost/kv", b"other.example", 200),
        (b"HTTP://localhost:1/kv?limit=1", b"other.example", 200),
        (b"http://localhost?a=/missing", b"localhost", 200),
        (b"http://other.example/kv", b"localhost", 403),
        (b"/kv", b"[::1]:1", 200),
    ],
)
def test_absolute_target_overrides_host(wire, target, host, status):
    wire.sendall(b"GET %b HTTP/1.1\r\nHost: %b\r\n\r\n" % (target, host))
    assert read_response(wire)[0] == status


def test_malformed_head_request_gets_no_body(wire):
    wire.sendall(b"HEAD /livez HTTP/1.1\r\nHost: localhost\r\nContent-Length: x\r\n\r\n")
    assert read_head(wire)[0] == 400
    assert wire.input.read() == b""


@pytest.mark.slow
def test_empty_line_after_a_body_starts_no_request(wire):
    for pause_s in (11.5, 0):  # Longer than the time limit for a request's headers.
        wire.sendall(PUT + b"Content-Length: 1\r\n\r\nv\r\n")
        assert read_response(wire)[0] == 200
        time.sleep(pause_s)


@pytest.mark.parametrize("path", ["/", "/kv", "/missing", "/watch"])
def test_responses_are_dated(follower, path):
    with send(follower, f"GET {path}", stream=True) as response:
        assert abs(parsedate_to_datetime(response.headers["Date"]).timestamp() - time.time()) < 60


@pytest.mark.parametrize("rest", [b"HTTP/1.0", b"HTTP/1.1\r\nConnection: close"])
def test_probe_without_host(wire, rest):
    wire.sendall(b"GET /health %b\r\n\r\n" % rest)
    assert read_response(wire)[0] == 200
    assert wire.input.read() == b""


@pytest.mark.parametrize(
    ("name", "value", "code"),
    [
        ("Origin", "http://other.example", "cross_site"),
        ("Origin", "null", "cross_site"),
        ("Sec-Fetch-Site", "cross-site", "cross_site"),
        ("Sec-Fetch-Site", "same-site", "cross_site"),
        ("Host", "other.example", "unknown_host"),
    ],
)
def test_other_sites_cannot_write(follower, name, value, code):
    for request in ("GET /set?key=k&value=v", "POST /set?key=k&value=v", "PUT /kv/k?raw"):
        assert error(send(follower, request, headers={name: value})) == (403, code)
    assert follower.call("DBSIZE") == 0


def test_browser_writes_only_from_the_same_origin(follower):
    request, browser = "GET /set?key=k&value=v", {"User-Agent": "Mozilla/5.0"}
    assert error(send(follower, request, headers=browser)) == (403, "cross_site")
    assert send(follower, request, headers=browser | {"Origin": follower.url}).ok


def test_values_are_never_html(follower):
    follower.call("SET", "k", "<html>")
    for path in ("/kv/k", "/kv/k?raw", "/get?key=k"):
        headers = send(follower, f"GET {path}").headers
        assert headers["X-Content-Type-Options"] == "nosniff"
        assert "html" not in headers["Content-Type"]


def test_operations_routes(cluster, follower):
    leader = cluster.leader_first()[0]
    assert curl(follower, "/health") == (200, {"status": "ok", "health": "true"})
    for path in ("/livez", "/readyz"):
        assert curl(follower, path) == (200, {"status": "ok"})
    status, info = curl(follower, "/status")[1], curl(follower, "/cluster/info")[1]
    assert (status["id"], status["state"], status["leader"]) == (follower.id, "follower", leader.id)
    assert status["commit_index"] >= status["applied_index"] > 0
    assert status["term"] == info["term"] == ok(follower, "GET /stats")["term"]
    for node, member in zip(cluster.nodes, info["members"], strict=True):
        assert member["role"] == ("leader" if node is leader else "follower")
        assert (member["client"], member["http"]) == (node.address, node.http_address)
        assert member["reachable"]
    wait_for(
        "no lag", lambda: all(m["lag"] == 0 for m in ok(follower, "GET /cluster/info")["members"])
    )
    assert send(follower, "GET /").headers["Content-Type"].startswith("text/html")


def test_watch_resumes_on_another_node_inside_a_transaction(cluster, follower):
    with watch(follower, "prefix=w/&from=") as events:
        follower.call("MSET", "other", 0, "w/a", "1\n\n", "w/b", 2)
        first = next(events)
    assert (first["type"], first["key"], first["value"]) == ("set", "w/a", "1\n\n")
    follower.call("DEL", "w/a")
    last = str(first["revision"])
    for start, headers in [(last, {}), (0, {"Last-Event-ID": last})]:
        with watch(cluster.leader_first()[2], f"prefix=w/&from={start}", headers) as events:
            assert next(events)["key"] == "w/b"
            assert next(events)["type"] == "del"


def test_watch_from_a_compacted_revision(new_node):
    node = new_node(LONG_REQUESTS)
    revision = ok(node, "PUT /kv/k?raw")["revision"]
    node.fill(20, b"x" * MIB)
    response = send(node, f"GET /watch?from={revision}", stream=True)
    assert response.status_code == 410
    assert error(response) == (410, "compacted")


def test_full_node_is_unhealthy_but_ready(node):
    node.fill(10)
    node.call("CONFIG", "SET", "maxmemory", KIB)
    assert error(send(node, "PUT /kv/k?raw")) == (507, "out_of_memory")
    assert batch(node, {"type": "set", "key": "k", "value": "v"}).status_code == 507
    assert error(send(node, "GET /health")) == (503, "unavailable")
    ok(node, "GET /readyz")
    assert ok(node, "DELETE /kv/key:000000", headers={"If-Match": "*"})["deleted"]


def test_minority_serves_only_stale_reads(new_cluster):
    leader, *others = new_cluster(3).start().leader_first()
    ok(leader, "PUT /kv/k?raw", data="v")
    with paused(others):
        assert error(send(leader, "PUT /kv/unknown?raw")) == (504, "indoubt")
        wait_for("the leader to step down", lambda: leader.info()["raft_role"] != "leader")
        for request in ("PUT /kv/k?raw", "GET /kv/k", "GET /health", "GET /readyz"):
            response = send(leader, request)
            assert error(response) == (503, "unavailable")
            assert int(response.headers["Retry-After"]) > 0
        assert ok(leader, "GET /kv/k?consistency=stale")["value"] == "v"
        for path in ("/livez", "/status", "/stats", "/cluster/info"):
            ok(leader, f"GET {path}")
    leader.wait_healthy()
    assert leader.call("GET", "k") == b"v"


@pytest.mark.measures
def test_clients_of_survivors_see_no_error_when_the_leader_is_killed(new_cluster):
    # On a quiet machine, the election must end within the default request timeout.
    leader, *survivors = new_cluster(3, {} if STOPWATCH else LONG_REQUESTS).start().leader_first()
    started, killed = threading.Barrier(3, timeout=TIMEOUT_S), threading.Event()

    def count(node):
        node.call("SET", node.id, 0)
        value = after_kill = 0
        with watch(node, f"prefix={node.id}") as events:
            while after_kill < 20:
                response = send(node, f"POST /cas?key={node.id}&old={value}&value={value + 1}")
                assert response.text == "OK"
                value += 1
                assert ok(node, f"GET /kv/{node.id}")["value"] == str(value)
                assert next(events)["value"] == str(value)
                after_kill += killed.is_set()
                if value == 5:
                    started.wait()

    with ThreadPoolExecutor() as pool:
        results = pool.map(count, survivors)
        try:
            started.wait()
            leader.kill()
        finally:
            killed.set()
            list(results)


@pytest.mark.parametrize("kind", ["application/octet-stream", "Application/Octet-Stream; a=b"])
def test_body_that_is_declared_as_bytes_is_stored_as_it_is(node, kind):
    body = b'{"value": "inner"}'
    url, headers = f"{node.url}/kv/bytes", {"Content-Type": kind}
    assert requests.put(url, data=body, headers=headers, timeout=TIMEOUT_S).ok
    assert node.call("GET", "bytes") == body
