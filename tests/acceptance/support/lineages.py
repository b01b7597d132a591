"""Helpers for tests with two clusters that share a history: takeovers, restores and copies."""

import re
import shutil
import subprocess
import time
import zlib
from contextlib import suppress

from faults import Network
from harness import BIN, DEFAULT_ELECTIONS, ReplyError, wait_for
from panicking import files
from transfer import execute, text_of
from verdicts import cli

CONFIRMATION = "--yes-i-lost-the-majority-for-good"
FENCED = "this cluster is fenced"
# A node that bootstraps alone, or looks for another cluster after its start, waits this long.
BOOTSTRAP_S = 1.6
DATA_COMMANDS = [("SET", "probe", 1), ("GET", "probe")]


def lineage(node):
    # `Node.info` would turn a lineage without letters into a number.
    return node.call("RAFT", "INFO").decode().split("raft_lineage:")[1][:16]


def fenced_for(node):
    return node.call("RAFT", "INFO").decode().partition("raft_fenced_for:")[2][:16]


def error_of(node, *command):
    """The text of the error reply, which is empty if the command succeeds."""
    (reply,) = node.pipeline(command)
    return str(reply) if isinstance(reply, ReplyError) else ""


def stale_read(node, key):
    return node.pipeline(["READONLY"], ["GET", key])[1]


def wait_refusing(nodes, reason):
    """Wait until each node refuses data commands for this reason. It may serve until then."""
    for node in nodes:
        wait_for(
            f"{node} to reply {reason!r}",
            lambda node=node: all(reason in error_of(node, *it) for it in DATA_COMMANDS),
        )


def assert_never_serves(nodes, reason="", duration_s=0):
    """Fail if a node executes a data command before all give this reason, or within the duration."""
    deadline = time.monotonic() + duration_s

    def all_refuse():
        errors = []
        for node in nodes:
            for command in DATA_COMMANDS:
                errors.append(error_of(node, *command))
                assert errors[-1], f"{node} has executed {command}"
        return all(reason in it for it in errors) and time.monotonic() >= deadline

    wait_for(f"{nodes} to reply {reason!r}", all_refuse)


def raftkvd(node, *arguments, code=0):
    """Run a subcommand of the build under test with the node's file, and return its output."""
    return text_of(execute("raftkvd", *arguments, "-c", node.write_config(), code=code))


def copy_directory(source, target):
    with suppress(FileNotFoundError):
        shutil.rmtree(target)
    subprocess.check_call(["cp", "-a", "--sparse=always", source, target])


def data_files(node):
    """The lineage, and a checksum of each file that opening the directory does not change."""
    rewritten = {node.data / name for name in ("LOCK", "meta", "meta.spare", "synced")}
    sums = {path: zlib.crc32(path.read_bytes()) for path in files(node).keys() - rewritten}
    contents = text_of(execute("raftkvd", "inspect", node.data))
    return re.search(r"lineage\W+([0-9a-f]{16})", contents)[1], sums


def lose_machine(node):
    """Delete the stopped node's data, and the note of its cluster's members beside its file."""
    shutil.rmtree(node.data)
    for note in node.log.parent.glob(f".raftkv-members-{node.id}-*"):
        note.unlink()


def restart(nodes):
    for node in nodes:
        node.kill()
    for node in nodes:
        node.start()


def isolated(network, node, others):
    return network.cut(link for it in others for link in [(node, it), (it, node)])


def join(node, member, *flags):
    """Start `node` with an empty directory, and add it to the cluster of `member`."""
    shutil.rmtree(node.data, ignore_errors=True)
    node.settings["join"] = [member.peer_address]
    node.start()
    addresses = (node.peer_address, node.address, node.http_address)
    result = cli("-c", member.address, "RAFT", "ADD", node.id, *addresses, *flags)
    # The reply waits for the new node, whose start can outlast the request on a busy machine.
    assert result.returncode == 0 or result.stdout.startswith("INDOUBT"), result
    node.wait_healthy()


def take_over(node):
    """Make the node the only member of a successor, with its file unchanged."""
    node.stop()
    raftkvd(node, "recover-quorum", CONFIRMATION)
    node.start()
    node.wait_healthy()


class Regions:
    """Running voters at `home`, their running `learner`, and `spares` that are not started.

    A single voter starts faster, and is enough for a test that does not depend on a quorum.
    """

    def __init__(self, new_cluster, voters, spares=0, settings=None, binaries=BIN):
        elections = DEFAULT_ELECTIONS if voters == 1 else {}
        self.cluster = new_cluster(voters + 1 + spares, elections | (settings or {}), binaries)
        self.network, nodes = Network(self.cluster), self.cluster.nodes
        self.home, (self.learner, *self.spares) = nodes[:voters], nodes[voters:]
        for node in nodes:
            node.members = self.home if node in self.home else [node]
        # As in the file that `raftkvd add-node` writes.
        self.learner.members = [*self.home, self.learner]
        for node in self.home:
            node.start()
        # A follower may be configured to redirect its clients.
        first = wait_for(
            "a leader", lambda: [it for it in self.home if it.info()["raft_role"] == "leader"]
        )[0]
        wait_for("the first write", lambda: first.call("SET", "region", "home"))
        known = first.info()["raft_command_set_known"]
        wait_for("the newest command set", lambda: first.info()["raft_command_set"] == known)
        if voters == 1:
            first.allow_growth(self.learner)
        join(self.learner, first, "LEARNER")

    def partition(self):
        """Cut the peer links between the regions. Clients still reach both."""
        return isolated(self.network, self.learner, self.home)

    def lose_home(self):
        """Kill the voters, and let the learner take over. Return the old and the new lineage."""
        old = lineage(self.learner)
        for node in self.home:
            node.kill()
        take_over(self.learner)
        self.learner.call("SET", "region", "away")
        return old, lineage(self.learner)

    def start_home(self):
        for node in self.home:
            node.start()
