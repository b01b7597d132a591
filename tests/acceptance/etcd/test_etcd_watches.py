"""Watch streams. Many of these cases are bugs that etcd's robustness tests have found in etcd."""

import itertools
import threading
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
from etcd_calls import DELETE, EVERYTHING, PUT, EtcdError, prefix, put
from etcd_servers import leader_of
from faults import spawn
from harness import KIB, MIB, paused, wait_for

# Without this, the client library buffers many megabytes for a stream that nobody reads.
SMALL_WINDOW = {"grpc.http2.bdp_probe": 0}


def revisions(events):
    return [event.kv.mod_revision for event in events]


def is_progress(response):
    return not (response.events or response.created or response.canceled)


def test_watches_share_a_stream(server, connect):
    client = connect(server)
    stream = client.watch(key=b"0", watch_id=1)

    def create(**fields):
        stream.send(create_request=fields)
        response = stream.read()
        assert response.created
        return response.watch_id, response.canceled, response.cancel_reason

    # Assigned IDs skip those that the client has chosen.
    assert [create(key=key) for key in (b"a", b"b")] == [(0, False, ""), (2, False, "")]
    duplicate = "mvcc: duplicate watch ID provided on the WatchStream"
    assert create(key=b"c", watch_id=2) == (-1, True, duplicate)
    assert create(key=b"z", range_end=b"a") == (-1, True, "mvcc: watcher range is empty")

    # An unknown ID and an empty request get no response.
    stream.send(cancel_request={"watch_id": 99})
    stream.send()
    stream.send(cancel_request={"watch_id": 0})
    response = stream.read()
    assert (response.watch_id, response.canceled) == (0, True)

    # A client that has no more requests still gets events.
    stream.half_close()
    for key in (b"a", b"b", b"c", b"0"):
        client.Put(key=key)
    responses = [stream.read(), stream.read()]
    assert {it.watch_id: [event.kv.key for event in it.events] for it in responses} == {
        2: [b"b"],
        1: [b"0"],
    }


def test_a_closed_watch_does_not_affect_the_next(server, connect_either):
    client = connect_either(server)
    for _ in range(20):
        with connect_either(server) as watcher:
            stream = watcher.watch(key=b"k")
            revision = client.Put(key=b"k").header.revision
            assert revisions(stream.read().events) == [revision]


def test_deletions_at_the_compacted_revision_are_delivered(server, connect):
    client = connect(server)
    client.put_all([b"a", b"b"], b"old")
    revision = client.DeleteRange(**EVERYTHING).header.revision
    client.Compact(revision=revision, physical=True)
    client.Put(key=b"c")
    for _ in range(2):
        stream = connect(server).watch(**EVERYTHING, start_revision=revision)
        events = stream.events_until(revision + 1)
        assert [(it.type, it.kv.key) for it in events] == [(DELETE, b"a"), (DELETE, b"b"), (PUT, b"c")]
        server.kill()
        server.start()
        server.wait_healthy()


def test_a_header_never_passes_an_event_that_is_still_to_come(server, connect):
    """Clients resume after the revision in the last header that they have seen."""
    client = connect(server)
    for number in range(1200):
        last = client.Txn(success=[put(b"%d" % it, bytes(2 * KIB)) for it in range(1 + number % 3)])
    stream, complete = client.watch(**EVERYTHING, start_revision=2), 1
    while complete < last.header.revision:
        response = stream.read()
        seen = sorted(set(revisions(response.events)))
        assert seen == list(range(complete + 1, response.header.revision + 1))
        complete = response.header.revision


@pytest.mark.parametrize("is_live", [True, False], ids=["live", "history"])
def test_only_a_watch_that_allows_fragments_gets_them(server, connect, is_live):
    client = connect(server)
    keys = [b"%02d" % number for number in range(12)]
    for key in keys:
        start = client.Put(key=key, value=bytes(512 * KIB)).header.revision + 1

    def open_both():
        # This is the default limit of most gRPC libraries.
        limited = connect(server, options={"grpc.max_receive_message_length": 4 * MIB})
        request = EVERYTHING | {"start_revision": start, "prev_kv": True}
        return client.watch(**request), limited.watch(**request, fragment=True)

    streams = is_live and open_both()
    client.DeleteRange(**EVERYTHING)
    whole, fragmented = streams or open_both()
    expected = whole.read()
    assert [event.prev_kv.key for event in expected.events] == keys and not expected.fragment
    fragments = [fragmented.read()]
    while fragments[-1].fragment:
        fragments.append(fragmented.read())
    assert [event for it in fragments for event in it.events] == list(expected.events)
    assert {it.header.revision for it in fragments} == {start}


@contextmanager
def asking_for_progress(stream):
    """Like Kubernetes, ask repeatedly, because etcd ignores a request while a watch catches up."""
    stop = threading.Event()

    def ask():
        stream.send(progress_request={})
        while not stop.wait(0.02):
            stream.send(progress_request={})

    spawn(ask)
    try:
        yield
    finally:
        stop.set()


def test_requested_progress_follows_the_events_that_it_covers(server, connect):
    client = connect(server)
    for _ in range(100):
        client.Put(key=b"busy", value=bytes(32 * KIB))
    last = client.Put(key=b"other").header.revision
    stream, events = client.open("Watch", create_request={"key": b"busy", "start_revision": 1}), []
    with asking_for_progress(stream):
        while not is_progress(response := stream.read()):
            events += response.events
    assert (response.watch_id, response.header.revision) == (-1, last)
    assert revisions(events) == list(range(2, last))


def test_a_watch_without_events_gets_requested_progress(server, connect):
    """Kubernetes serves a consistent list from its cache only after this response."""
    client = connect(server)
    client.Put(key=b"other")
    stream = client.watch(key=b"quiet", start_revision=1)
    with asking_for_progress(stream):
        for _ in range(3):
            revision = client.Put(key=b"other").header.revision
            wait_for("progress", lambda at=revision: stream.read().header.revision == at)


@pytest.mark.slow
def test_periodic_progress(node, connect):
    client = connect(node)
    stream = client.watch(key=b"quiet", watch_id=1)
    future = 1000
    for watch_id, start in ((2, future), (3, 0)):
        fields = {"watch_id": watch_id, "start_revision": start, "progress_notify": True}
        stream.send(create_request={"key": b"quiet", **fields})
        assert stream.read().created
    revision = client.Put(key=b"other").header.revision
    # Watch 1 has not asked. A notification for watch 2 would make its client resume too early.
    while True:
        response = stream.read()
        assert is_progress(response) and response.watch_id == 3
        if response.header.revision == revision:
            break
    stream.send(cancel_request={"watch_id": 3})
    while not (response := stream.read()).canceled:
        assert response.watch_id == 3


def test_a_watch_from_a_future_revision_gets_nothing_older(server, connect):
    client = connect(server)
    stream = client.watch(key=b"k", start_revision=10)
    for _ in range(10):
        stream.send(progress_request={})
        client.Put(key=b"k")
    events = []
    while len(events) < 2:
        response = stream.read()
        assert response.header.revision >= 9
        events += response.events
    assert revisions(events) == [10, 11]


def write_past_the_buffers(client, check=lambda revision: None):
    for _ in range(200):
        revision = client.Put(key=b"k", value=bytes(128 * KIB)).header.revision
        check(revision)
    return revision


def test_a_watcher_that_does_not_read_delays_nobody(server, connect, connect_either):
    client = connect(server, options=SMALL_WINDOW)
    stalled = [it.watch(key=b"k") for it in (client, connect_either(server))]
    # This stream and the writes share their connection with one that is stalled.
    reading = client.watch(key=b"k")
    last = write_past_the_buffers(client, reading.events_until)
    for stream in stalled:
        assert revisions(stream.events_until(last)) == list(range(2, last + 1))


def test_a_slow_watcher_learns_of_a_compaction_and_skips_nothing(server, connect):
    client, stream = connect(server), connect(server, options=SMALL_WINDOW).watch(key=b"k")
    last = write_past_the_buffers(client)
    client.Compact(revision=last, physical=True)
    events = []
    while last not in revisions(events) and not (response := stream.read()).canceled:
        events += response.events
    assert revisions(events) == list(range(2, 2 + len(events)))
    assert last in revisions(events) or response.compact_revision == last


def test_a_compaction_does_not_end_a_watch_that_has_caught_up(new_store, connect):
    """The paused follower applies the writes and their compaction in one batch."""
    nodes = new_store(3).nodes
    leader = leader_of(nodes)
    follower = next(node for node in nodes if node is not leader)
    client = connect(leader)
    idle, busy = (connect(follower).watch(key=key) for key in (b"idle", b"busy"))
    with paused([follower]):
        for _ in range(5):
            revision = client.Put(key=b"busy").header.revision
        client.Compact(revision=revision)
    assert revisions(busy.events_until(revision)) == list(range(2, revision + 1))
    idle.events_until(client.Put(key=b"idle").header.revision)


def test_a_stopping_node_lets_a_slow_watcher_resume(node, connect):
    stream = connect(node, options=SMALL_WINDOW).watch(key=b"k")
    with connect(node) as client:
        write_past_the_buffers(client)
    node.stop()
    with pytest.raises(EtcdError) as caught:
        while stream.read():
            pass
    # After any other code, Go's client closes its watches for good.
    assert caught.value.args[0].name in ("UNAVAILABLE", "INTERNAL")


def test_concurrent_writers_and_watches_agree_on_one_history(trio, connect):
    """The watches start while the writers run, so each moves from the history to live events."""
    start, count = connect(trio[0]).revision() + 1, 80

    def write(client, name):
        operations = [put(b"shared/%b" % name), put(b"shared/last", name)]
        return [(client.Txn(success=operations).header.revision, name) for _ in range(count)]

    with ThreadPoolExecutor(6) as pool:
        writers = [pool.submit(write, connect(node), b"%d" % it) for it, node in enumerate(trio * 2)]
        streams = [connect(node).open("Watch") for node in trio]
        for watch_id, stream in itertools.product(range(1, 11), streams):
            fields = {"start_revision": start, "watch_id": watch_id, "prev_kv": True}
            stream.send(create_request=prefix(b"shared/") | fields)
        written = sorted(write for writer in writers for write in writer.result())
    assert [revision for revision, _ in written] == list(range(start, start + 6 * count))

    expected = [(at, key) for at, name in written for key in (b"shared/" + name, b"shared/last")]
    for stream in streams:
        events = defaultdict(list)
        while sum(map(len, events.values())) < 10 * len(expected):
            response = stream.read()
            assert len(response.events) % 2 == 0 and not response.canceled
            events[response.watch_id] += response.events
        for seen in events.values():
            assert [(it.kv.mod_revision, it.kv.key) for it in seen] == expected
            assert [it.prev_kv for it in seen[3::2]] == [it.kv for it in seen[1:-2:2]]
