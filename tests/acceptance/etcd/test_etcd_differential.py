"""raftkv and a real etcd get the same requests, and must give the same responses and events.

RAFTKV_ETCD_SEED selects other requests, and RAFTKV_ETCD_ROUNDS more of them.
"""

import itertools
import os
from collections import Counter
from operator import attrgetter

import pytest
from etcd_calls import DELETE, EVERYTHING, HOUR_S, EtcdError, Grpc, Json, prefix, put
from etcd_requests import COMPARED_FIELDS, Requests, covers
from harness import KIB

SEED = int(os.environ.get("RAFTKV_ETCD_SEED", "0"))
ROUNDS = int(os.environ.get("RAFTKV_ETCD_ROUNDS", "0"))


def normalise_ties(request, response):
    """etcd's sort is not stable, so keys that tie come in any order, and a limit keeps any of them."""
    if field := COMPARED_FIELDS.get(request.get("sort_target")):
        groups = [
            sorted(group, key=attrgetter("key"))
            for _, group in itertools.groupby(response.kvs, attrgetter(field))
        ]
        if response.more:
            groups[-1] = [type(kv)(**{field: getattr(kv, field)}) for kv in groups[-1]]
        del response.kvs[:]
        response.kvs.extend(itertools.chain(*groups))


def normalise(name, request, response):
    """Remove what depends on the server's identity, on time or on chance."""
    for field in ("cluster_id", "member_id", "raft_term"):
        if response.HasField("header"):
            response.header.ClearField(field)
    if name == "Range":
        normalise_ties(request, response)
    elif name == "Txn":
        operations = request.get("success" if response.succeeded else "failure", [])
        for operation, result in zip(operations, response.responses, strict=True):
            ((kind, fields),) = operation.items()
            inner = getattr(result, kind.replace("request", "response"))
            normalise(kind.removeprefix("request_").title(), fields, inner)
    elif name == "LeaseTimeToLive":
        response.keys.sort()
        if 0 <= response.grantedTTL - response.TTL < HOUR_S / 2 and response.TTL > 0:
            response.TTL = response.grantedTTL
    elif name == "LeaseLeases":
        response.leases.sort(key=attrgetter("ID"))
    return response


# A request with both faults may get either error. For a transaction, etcd's own versions differ.
INTERCHANGEABLE = {"Txn": ("not found", "required revision"), "Put": ("key not found", "lease not found")}


def has_two_faults(name, *outcomes):
    texts = [outcome[1] for outcome in outcomes if isinstance(outcome, tuple)]
    faults = INTERCHANGEABLE.get(name)
    return faults and all(any(fault in text for text in texts) for fault in faults)


class Pair:
    """A client of etcd and one of raftkv."""

    def __init__(self, etcd, raftkv):
        self.clients = etcd, raftkv
        self.outcomes = Counter()

    def call(self, name, request):
        """Return the common response, or None after an error."""

        def outcome(client):
            try:
                return normalise(name, request, client.call(name, **request))
            except EtcdError as error:
                return (*error.args, error.http_status)

        expected, actual = map(outcome, self.clients)
        if has_two_faults(name, expected, actual):
            return None
        assert actual == expected, f"{name} {request!s:.2000}\netcd: {expected}\nraftkv: {actual}"
        has_failed = isinstance(expected, tuple)
        self.outcomes[expected[1] if has_failed else name] += 1
        return None if has_failed else expected


class Watches:
    """The same watch on both servers."""

    def __init__(self, pair, request, requests):
        self.request = request
        self.start = request["start_revision"] or requests.revision + 1
        self.streams = [client.open("Watch", create_request=request) for client in pair.clients]
        self.is_active = not self.compare_responses().canceled
        if self.is_active and self.start < requests.compacted:
            assert self.compare_responses(with_header=False).compact_revision == requests.compacted
            self.is_active = False

    def compare_responses(self, with_header=True):
        expected, actual = (normalise("Watch", {}, stream.read()) for stream in self.streams)
        if not with_header:
            # etcd sends revision 0 here.
            expected.ClearField("header")
            actual.ClearField("header")
        assert actual == expected, self.request
        return expected

    def selects(self, event):
        excluded_by = "NODELETE" if event.type == DELETE else "NOPUT"
        return (
            event.kv.mod_revision >= self.start
            and covers(self.request, event.kv.key)
            and excluded_by not in self.request.get("filters", ())
        )

    def finish(self, history):
        """Compare the events. `history` only tells up to which revision to read."""
        selected = list(filter(self.selects, history)) if self.is_active else []
        if selected:
            last = selected[-1].kv.mod_revision
            expected, actual = (stream.events_until(last) for stream in self.streams)
            assert actual == expected, self.request
        for stream in self.streams:
            stream.close()
        return len(selected)


@pytest.fixture
def new_pair(new_etcd, cleanup):
    def create(transport, node):
        (etcd,) = new_etcd(1).nodes
        return Pair(*(cleanup.enter_context(transport(it)) for it in (etcd, node)))

    return create


def compare_random_requests(pair, requests, rounds):
    everything, history, events = pair.clients[0].watch(**EVERYTHING), [], 0
    for _ in range(ROUNDS or rounds):
        watches = [Watches(pair, requests.watch(), requests) for _ in range(6)]
        for _ in range(80):
            if response := pair.call(*requests.call()):
                requests.revision = response.header.revision
        requests.revision = pair.call("Range", EVERYTHING).header.revision
        if not history or history[-1].kv.mod_revision < requests.revision:
            history += everything.events_until(requests.revision)
        events += sum(watch.finish(history) for watch in watches)
        # No watch is open now, so none can race with the compaction.
        revision = requests.near_revision()
        if requests.chance(0.6) and pair.call("Compact", {"revision": revision, "physical": True}):
            requests.compacted = revision
    # A generator whose requests all fail in the same way would prove nothing.
    assert events > 100 and pair.outcomes["Txn"] > 50 and len(pair.outcomes) > 12, pair.outcomes


@pytest.mark.slow
@pytest.mark.parametrize(("transport", "rounds"), [(Grpc, 20), (Json, 7)])
def test_random_requests(new_pair, server, transport, rounds):
    compare_random_requests(new_pair(transport, server), Requests(SEED + rounds), rounds)


@pytest.mark.slow
def test_random_requests_through_a_follower(new_pair, trio):
    requests = Requests(SEED)
    requests.may_be_serializable = False
    compare_random_requests(new_pair(Grpc, trio[1]), requests, 8)


def get(key, **fields):
    return {"request_range": {"key": key, **fields}}


def delete(key, **fields):
    return {"request_delete_range": {"key": key, **fields}}


def nested(*success, **fields):
    return {"request_txn": {"success": list(success), **fields}}


def txn(*success, **fields):
    return "Txn", {"success": list(success), **fields}


def puts(count):
    return [put(b"many/%d" % number) for number in range(count)]


EXISTS = {"key": b"k", "target": "VERSION", "result": "GREATER"}
EDGE_CASES = [
    # An empty store, and missing arguments.
    ("Range", EVERYTHING),
    ("Range", {"key": b"k", "revision": 1}),
    ("Range", {"key": b"k", "revision": 2}),
    *((name, {}) for name in ("Range", "Put", "DeleteRange", "Txn", "LeaseRevoke", "LeaseLeases")),
    ("LeaseTimeToLive", {}),
    ("LeaseKeepAlive", {}),
    ("Range", {"range_end": b"\0"}),
    txn(compare=[{}]),
    ("Put", {"key": b"k", "ignore_value": True}),
    ("Put", {"key": b"k", "ignore_lease": True}),
    ("Put", {"key": b"k", "ignore_value": True, "lease": 7}),
    ("Put", {"key": b"k", "value": b"1"}),
    ("Put", {"key": b"k", "value": b"1", "ignore_value": True}),
    ("Put", {"key": b"k", "lease": 7, "ignore_lease": True}),
    ("Range", {"key": b"k", "revision": -1}),
    # A branch may write a key once. Deletions may overlap, and so may the two branches.
    txn(put(b"k"), put(b"k")),
    txn(failure=[put(b"k"), put(b"k")]),
    txn(put(b"k"), delete(b"k")),
    txn(delete(b"a", range_end=b"z"), put(b"k")),
    txn(put(b"k"), nested(put(b"k"))),
    txn(nested(put(b"k")), nested(put(b"k"))),
    txn(nested(delete(b"k")), put(b"k")),
    txn(nested(put(b"k")), delete(b"k")),
    txn(delete(b"a", range_end=b"k"), put(b"k", b"2")),
    txn(delete(b"k", prev_kv=True), delete(b"a", range_end=b"z", prev_kv=True)),
    txn(put(b"k", b"3"), failure=[put(b"k", b"4")]),
    txn(nested(put(b"k", b"5"), failure=[put(b"k", b"6")])),
    # A read sees the earlier writes of its transaction, but a nested comparison does not.
    txn(get(b"k"), delete(b"k"), get(b"k"), nested(get(b"k"), compare=[EXISTS])),
    txn(put(b"k", b"7"), get(b"k"), get(b"k", revision=2), nested(get(b"k"), compare=[EXISTS])),
    # An error in the branch that runs prevents all of its writes. The other branch is not checked.
    txn(put(b"early"), put(b"k", lease=7)),
    txn(put(b"early"), nested(put(b"missing", ignore_value=True))),
    txn(put(b"early"), get(b"k", revision=1000)),
    txn(put(b"k", b"8"), failure=[put(b"k", lease=7), get(b"k", revision=1000)]),
    # Compaction.
    *(("Compact", {"revision": revision}) for revision in (1000, 3, 3, 2, 0, -1)),
    *(("Range", {"key": b"k", "revision": revision}) for revision in (2, 3)),
    txn(put(b"early"), get(b"k", revision=2)),
    ("Range", EVERYTHING),
    # Leases.
    ("LeaseGrant", {"ID": 7, "TTL": 9_000_000_001}),
    ("LeaseGrant", {"ID": 7, "TTL": 9_000_000_000}),
    ("LeaseGrant", {"ID": 7, "TTL": HOUR_S}),
    ("LeaseKeepAlive", {"ID": 7}),
    ("LeaseTimeToLive", {"ID": 7}),
    ("LeaseRevoke", {"ID": 7}),
    ("LeaseRevoke", {"ID": 7}),
    # The limits on operations, which nested transactions share, and on size.
    txn(*puts(128), failure=puts(128), compare=[EXISTS] * 128),
    txn(*puts(129)),
    txn(failure=puts(129)),
    txn(compare=[EXISTS] * 129),
    txn(nested(*puts(127))),
    txn(nested(*puts(128))),
    ("Put", {"key": b"large", "value": bytes(1535 * KIB)}),
    ("Put", {"key": b"large", "value": bytes(1537 * KIB)}),
    txn(put(b"large", bytes(800 * KIB)), failure=[put(b"large", bytes(800 * KIB))]),
    # This is the longest key that raftkv takes. etcd limits only the request.
    ("Put", {"key": bytes(64 * KIB)}),
    ("Range", EVERYTHING | {"count_only": True}),
    ("DeleteRange", prefix(b"many/")),
]


@pytest.mark.parametrize("transport", [Grpc, Json])
def test_edge_cases(new_pair, server, transport):
    pair = new_pair(transport, server)
    for name, request in EDGE_CASES:
        pair.call(name, request)
