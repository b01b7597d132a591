"""If-Match and If-None-Match, against a model of RFC 9110, section 13."""

import http.client
import itertools
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest
import requests
from harness import HOST, TIMEOUT_S, Cluster, Connection

# Each field with whether it matches an existing key under strong and under weak comparison.
# {r} is the key's revision, and {old} an earlier one.
FIELDS = {
    "*": (True, True),
    '"{r}"': (True, True),
    "{r}": (True, True),
    '"{old}"': (False, False),
    'W/"{r}"': (False, True),
    '"{old}", "{r}"': (True, True),
    ', W/"{r}" ,,\t"{old}",': (False, True),
    '"a,b","{r}"': (True, True),
    '"{old}", "{r}0"': (False, False),
    '"0{r}"': (False, False),
    '"text"': (False, False),
    '"0"': (False, False),
    '"0", "{r}"': (True, True),
}
CASES = [
    *((field, None) for field in FIELDS),
    *((None, field) for field in FIELDS),
    *itertools.product(["*", '"{r}"', '"{old}"', '"0"'], ["*", 'W/"{r}"', '"{old}"']),
]
READS = ["GET /kv/k", "HEAD /kv/k", "GET /kv/k?raw", "GET /get?key=k"]
PUT, DELETE = "PUT /kv/k?raw", "DELETE /kv/k"


@pytest.fixture(scope="module")
def follower(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("conditions") / "cluster", 3) as cluster:
        yield cluster.start().leader_first()[1]


def send(node, request, headers, session=requests, **options):
    method, path = request.split()
    return session.request(method, node.url + path, headers=headers, timeout=TIMEOUT_S, **options)


def expected_status(request, exists, if_match, if_none_match):
    if request in READS and not exists:
        return 404
    if if_match and not (FIELDS[if_match][0] if exists else '"0"' in if_match):
        return 412
    if if_none_match and exists and FIELDS[if_none_match][1]:
        return 304 if request in READS else 412
    return 200


@pytest.mark.parametrize(("if_match", "if_none_match"), CASES)
def test_conditions_on_a_key(follower, if_match, if_none_match):
    fields = {"If-Match": if_match, "If-None-Match": if_none_match}
    # One connection, so that a stray body or a leftover condition fails the next request.
    with requests.Session() as session, follower.connect() as resp:
        for exists, request in itertools.product([True, False], [*READS, PUT, DELETE]):
            write = ("SET", "k", "old", "REV")
            old, revision, _ = resp.pipeline(write, write, ("PING",) if exists else ("DEL", "k"))
            headers = {name: f.format(r=revision, old=old) for name, f in fields.items() if f}
            response = send(follower, request, headers, session, data="new")
            status = expected_status(request, exists, if_match, if_none_match)
            assert response.status_code == status, (request, exists)
            if status == 304:
                assert response.headers["ETag"] == f'"{revision}"'
            before = b"old" if exists else None
            after = {PUT: b"new", DELETE: None}.get(request, before) if status == 200 else before
            assert resp.call("GET", "k") == after, (request, exists)


@pytest.mark.parametrize("name", ["If-Match", "If-None-Match"])
@pytest.mark.parametrize("field", ["", ",", "x", '"1', '"1" "2"', 'w/"1"', '*, "1"', "1, 2", "-1"])
def test_malformed_condition_changes_nothing(follower, name, field):
    follower.call("SET", "k", "old")
    for request in (READS[0], PUT, DELETE):
        assert send(follower, request, {name: field}).status_code == 400
    assert follower.call("GET", "k") == b"old"


@pytest.mark.parametrize("path", ["/", "/kv", "/status", "/health", "/watch"])
def test_route_without_an_etag_matches_only_a_star(follower, path):
    for name, field, status in [
        ("If-Match", "*", 200),
        ("If-Match", '"0", "1"', 412),
        ("If-None-Match", "*", 304),
        ("If-None-Match", '"0", "1"', 200),
    ]:
        with send(follower, f"GET {path}", {name: field}, stream=True) as response:
            assert response.status_code == status


@pytest.mark.parametrize("line", ["GET /set?key=k&value=v", "POST /cas?key=k&old=&value=v"])
def test_other_writes_refuse_conditions(follower, line):
    for name in ("If-Match", "If-None-Match"):
        assert send(follower, line, {name: 'W/"1"'}).status_code == 400


def test_repeated_headers_in_a_half_closed_pipeline(follower):
    revision = follower.call("SET", "k", "old", "REV")
    put = b'PUT /kv/k?raw HTTP/1.1\r\nHost: localhost\r\nIf-Match: "0"\r\nIf-Match: "%d"\r\n'
    with Connection() as wire:
        wire.connect((HOST, follower.http_port))
        wire.sendall((put % revision + b"Content-Length: 3\r\n\r\nnew") * 2)
        wire.shutdown(socket.SHUT_WR)
        for status in (b"200", b"412"):
            assert wire.input.readline().split()[1] == status
            wire.input.read(int(http.client.parse_headers(wire.input)["Content-Length"]))
    assert follower.call("GET", "k") == b"new"


def test_lists_apply_to_collections_and_databases(follower):
    follower.pipeline(("SELECT", 1), ("RPUSH", "list", "a"))
    (item,) = send(follower, "GET /kv?db=1", {}).json()["items"]
    tags = f'"1", "{item["revision"]}"'
    assert send(follower, "DELETE /kv/list?db=1", {"If-None-Match": tags}).status_code == 412
    assert send(follower, "DELETE /kv/list?db=1", {"If-Match": tags}).json()["deleted"]


@pytest.mark.parametrize(
    ("name", "field", "winners"),
    [("If-Match", '"0", "{r}"', 1), ("If-None-Match", '"{old}"', 6)],
)
def test_racing_writes_are_decided_atomically(follower, name, field, winners):
    with ThreadPoolExecutor(6) as pool:
        for _ in range(10):
            old, revision = follower.pipeline(*[("SET", "k", "v", "REV")] * 2)
            headers = [{name: field.format(r=revision, old=old)}] * 6
            responses = pool.map(lambda header: send(follower, PUT, header), headers)
            statuses = sorted(response.status_code for response in responses)
            assert statuses == [200] * winners + [412] * (6 - winners)


def test_conditions_reveal_nothing_without_permission(node):
    node.call("SET", "k", "v")
    node.call("ACL", "SETUSER", "app", "on", ">secret", "~other", "+@all")
    node.call("CONFIG", "SET", "requirepass", "admin")
    for request, field in itertools.product([READS[0], PUT, DELETE], ["*", 'W/"1"']):
        for name in ("If-Match", "If-None-Match"):
            assert send(node, request, {name: field}).status_code == 401
            assert send(node, request, {name: field}, auth=("app", "secret")).status_code == 403
