"""`status` notes each configured node that asks to join and is not a member."""

import shutil

import pytest
from harness import wait_for
from verdicts import dashboard, eventually, follow, poll, status

pytestmark = pytest.mark.slow


def awaiting(found):
    return {note["node"]: note for note in found["notes"] if note["code"] == "awaits_admission"}


def test_nodes_left_out_of_a_restore_are_noted_until_added_or_stopped(node, new_cluster, tmp_path):
    node.call("SET", "config:region", "eu-west-1")
    node.back_up(tmp_path / "backup.rkv")
    restored, added, stopped = new_cluster(3).nodes
    restored.members = [restored]
    restored.restore(tmp_path / "backup.rkv")
    restored.members = added.members
    restored.start()
    restored.wait_healthy()

    def noted(*nodes):
        notes = awaiting(status([restored]))
        return set(notes) == set(awaiting(dashboard(restored))) == {it.id for it in nodes}

    assert noted(), "a node that has never run does not ask to join"
    added.start()
    stopped.start()
    poll("both notes", lambda: noted(added, stopped))
    note = awaiting(eventually(lambda: status([restored]), "healthy"))[added.id]
    assert note["message"] == "node 2 is configured and asks to join, but is not a member"

    stopped.kill()
    follow(note, f"RAFT ADD 2 {added.peer_address} {added.address} {added.http_address}")
    assert added.id not in awaiting(status([restored]))
    wait_for("the new voter", lambda: restored.voters() == {restored.id, added.id})
    assert wait_for("the data", lambda: added.call("GET", "config:region")) == b"eu-west-1"
    poll("the stopped node's note to expire", noted)


def test_status_on_an_emptied_node_finds_the_recovered_cluster(new_cluster):
    cluster = new_cluster(3).start()
    emptied, _, survivor = cluster.nodes
    cluster.kill()
    flags = ("-c", survivor.write_config(), "--yes-i-lost-the-majority-for-good")
    assert survivor.run("raftkvd", "recover-quorum", *flags) == 0
    shutil.rmtree(emptied.data)
    survivor.start()
    emptied.start()
    survivor.wait_healthy()

    note = poll("the note", lambda: awaiting(status([emptied])).get(emptied.id))
    found = status([emptied])
    assert (found["verdict"], found["leader"]) == ("degraded", survivor.id)
    follow(note, f"RAFT ADD 1 {emptied.peer_address} {emptied.address} {emptied.http_address}")
    eventually(lambda: status([emptied]), "healthy")
