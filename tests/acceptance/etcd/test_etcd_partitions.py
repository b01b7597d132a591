"""What the clients of a node see while it is cut off or hung, and afterwards."""

from contextlib import suppress

import pytest
import requests
from etcd_calls import EVERYTHING, NO_LEADER, EtcdError, Json, refused
from etcd_servers import leader_of
from faults import Network
from grpc import StatusCode
from harness import KIB, SMALL_LOG, TIMEOUT_S, paused, wait_for

pytestmark = pytest.mark.slow


@pytest.fixture
def relayed(new_cluster):
    """Three nodes with a small log, leader first, and their network."""
    cluster = new_cluster(3, SMALL_LOG)
    network = Network(cluster)
    return cluster.start().leader_first(), network


def links(node, others):
    return [link for other in others for link in ((node, other), (other, node))]


def revisions_until(last, client, stream, start):
    """Like a client library, resume the watch after an error that allows it."""
    revisions = []

    def read():
        nonlocal stream
        try:
            stream = stream or client.watch(**EVERYTHING, start_revision=start + len(revisions))
            while last not in revisions:
                revisions.extend(event.kv.mod_revision for event in stream.read().events)
        except EtcdError as error:
            assert error.args[0] == StatusCode.UNAVAILABLE and error.args != NO_LEADER
            stream = None
        return last in revisions

    wait_for(f"revision {last}", read)
    return revisions


def test_a_node_that_is_cut_off(relayed, connect, cleanup):
    (leader, follower, node), network = relayed
    writer, patient, strict = connect(leader), connect(node), connect(node)
    strict.metadata["hasleader"] = "true"
    lease = strict.lease()
    strict.Put(key=b"k", value=b"old")
    assert strict.get(b"k") == b"old"
    ending = [strict.watch(key=b"quiet"), strict.open("LeaseKeepAlive", ID=lease)]
    assert ending[1].read().TTL > 0
    over_json = cleanup.enter_context(Json(node))
    over_json.metadata = strict.metadata
    ending.append(over_json.watch(key=b"quiet"))
    staying = patient.watch(**EVERYTHING)

    with network.cut(links(node, [leader, follower])):
        last = writer.Put(key=b"k", value=b"new").header.revision
        linearizable = patient.begin("Range", key=b"k")
        for stream in ending:
            with refused(*NO_LEADER):
                stream.read()
        later = connect(node)
        assert later.get(b"k", serializable=True) == b"old" and later.Status().leader == 0
        later.metadata = strict.metadata
        with refused(*NO_LEADER):
            later.Put(key=b"refused")
        health = requests.get(f"{node.url}/health", timeout=TIMEOUT_S)

    assert revisions_until(last, patient, staying, last) == [last]
    assert linearizable.exception() or linearizable.result().kvs[0].value == b"new"
    assert writer.get(b"refused") is None
    assert (health.status_code, health.json().get("health")) == (503, "false")


def test_watches_continue_after_their_node_receives_a_snapshot(relayed, connect):
    """In etcd, they lost events or went back in time."""
    (leader, follower, node), network = relayed
    writer, client = connect(leader), connect(node)
    live, future = client.watch(**EVERYTHING), client.watch(**EVERYTHING, start_revision=50)
    live.events_until(writer.Put(key=b"first").header.revision)

    def trims_log():
        for _ in range(50):
            writer.Put(key=b"filler", value=bytes(2 * KIB))
        for other in (leader, follower):
            other.save()
        return all(other.info()["raft_first_log_index"] > needed for other in (leader, follower))

    with network.cut(links(node, [leader, follower])):
        # A leader keeps its log for a follower that has recently made progress under it.
        follower.lead()
        needed = follower.info()["raft_last_log_index"] + 1
        wait_for("log compaction", trims_log)
    last = writer.Put(key=b"last").header.revision
    for start, stream in ((3, live), (50, future)):
        assert revisions_until(last, client, stream, start) == list(range(start, last + 1))
    assert node.info()["raft_snapshot_index"] >= needed


def test_a_write_in_doubt_is_not_reported_as_refused(relayed, connect):
    (leader, *others), network = relayed
    client = connect(leader)
    client.Put(key=b"first")
    # The followers receive the entry, and commit it in the next term. The leader hears nothing.
    with network.cut([(other, leader) for other in others]):
        with pytest.raises(EtcdError) as caught:
            client.Put(key=b"k", value=b"applied")
        survivor = connect(leader_of(others))
        if survivor.get(b"k"):
            code, text = caught.value.args
            assert code == StatusCode.UNAVAILABLE and text.startswith("etcdserver: request timed out")


def test_a_leader_that_wakes_up_revokes_no_renewed_lease(new_store, connect):
    """By the old leader's clock, both leases have expired. etcd revoked them all."""
    cluster = new_store(3)
    leader = leader_of(cluster.nodes)
    others = [node for node in cluster.nodes if node is not leader]
    client = connect(others[0])
    renewed, abandoned = client.lease(8), client.lease(8)
    client.Put(key=b"renewed", lease=renewed)
    client.Put(key=b"abandoned", lease=abandoned)

    def renew():
        try:
            assert client.LeaseKeepAlive(ID=renewed).TTL == 8
            return client.get(b"abandoned") is None
        except EtcdError as error:
            assert error.args[0] == StatusCode.UNAVAILABLE

    with paused([leader]):
        leader_of(others)
        wait_for("the abandoned lease to expire", renew)
    leader.wait_healthy()
    wait_for("a renewal", renew)
    assert all(connect(node).keys(b"renewed") for node in cluster.nodes)


def test_a_response_has_the_term_in_which_it_is_sent(store, connect_either):
    """Patroni leaves a node whose response has an older term than an earlier one had."""
    leader = leader_of(store.nodes)
    client = connect_either(next(node for node in store.nodes if node is not leader))
    term = client.Put(key=b"k").header.raft_term
    with paused([leader]):
        response = wait_for("a write", lambda: attempt(client.Put, key=b"k"))
    assert response.header.raft_term > term


def attempt(call, **fields):
    with suppress(EtcdError):
        return call(**fields)
