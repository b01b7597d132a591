"""A live migration from Redis or Valkey. Test files load its fixtures as a plugin."""

import subprocess
import time

import pytest
from harness import HOST, TIMEOUT_S, wait_for
from reference import REDIS_7, start_reference
from transfer import Background, assert_equal, cli


class Migration:
    def __init__(self, owner, server, node, options):
        self.owner, self.node, self.server = owner, node, server
        self.source = self.start_server(*options)
        self.url = f"redis://{self.source.address}"

    def start_server(self, *options):
        defaults = ["--repl-diskless-sync-delay", "0", "--repl-backlog-size", "16mb"]
        return start_reference(self.owner, self.server, *defaults, *options)

    def start_replica(self, *options):
        primary = ["--replicaof", HOST, str(self.source.port), "--dbfilename", "replica.rdb"]
        replica = self.start_server(*primary, *options)
        wait_for("the replica", lambda: replica.info()["master_link_status"] == "up")
        return replica

    def restart_source(self):
        """Kill the source, and start it again with whatever it has saved."""
        self.source.kill()
        self.source.process = subprocess.Popen(
            self.source.process.args, cwd=self.owner.root, stdout=subprocess.DEVNULL
        )
        self.owner.callback(self.source.kill)
        wait_for("the source", lambda: self.source.call("PING"))

    def start(self, *flags):
        self.tool = Background(self.owner, self.node, "import", self.url, "--follow", *flags)
        return self.tool

    def follow(self, *flags):
        self.start(*flags).expect("lag: ")

    def command(self, *flags, code=0):
        return cli(self.node, "import", self.url, *flags, code=code)

    def catch_up(self):
        mark = str(time.monotonic_ns()).encode()
        self.source.call("SET", "mark", mark)
        self.tool.wait_until("the last write", lambda: self.node.call("GET", "mark") == mark)

    def finish(self, *flags):
        assert "caught up" in self.command("--finish", *flags)
        self.tool.wait()
        assert_equal(self.source, self.node)

    def finish_without_result(self):
        """Cut over although the follower cannot read MIRROR RESULT.

        Such a follower reports success only if it saw the import in progress during the last
        second. Otherwise it must report that it was delayed, and the import is then repeated.
        """

        def is_confirmed():
            assert "caught up" in self.command("--finish", "--no-protect")
            if self.tool.process.wait(TIMEOUT_S) == 0:
                return True
            self.tool.wait(code=1)
            assert "while this process was delayed" in self.tool.output
            self.follow("--replace")
            return False

        wait_for("a follower that sees the cut-over", is_confirmed)


@pytest.fixture
def new_migration(new_cluster):
    return lambda node, server=REDIS_7, *options: Migration(new_cluster(0), server, node, options)


@pytest.fixture
def migration(new_migration, node):
    return new_migration(node)
