"""Helpers for the tests of backups and restores."""

import json
import re
import shutil
import subprocess
import time
from datetime import UTC, datetime

import pytest
import requests
from harness import DEFAULT_ELECTIONS, TIMEOUT_S
from transfer import LIGHT_LOAD_S, Background, execute, text_of, writing

AS_OF = re.compile(r"the data is as of (\S+), revision (\d+)")


def metric(node, name):
    """The values of raftkv_backup_NAME: one, or none."""
    lines = requests.get(f"{node.url}/metrics", timeout=TIMEOUT_S).text.splitlines()
    return [float(it.split()[1]) for it in lines if it.startswith(f"raftkv_backup_{name}")]


def now():
    """A time after all earlier writes and before all later ones."""
    time.sleep(0.1)
    moment = datetime.now(UTC)
    time.sleep(0.1)
    return moment.strftime("%Y-%m-%dT%H:%M:%S.%fZ")


def counting(node):
    """A light load, which gives each log file and snapshot something new."""
    return writing(node, lambda number: [["INCR", "counter"]], LIGHT_LOAD_S)


def stock(program, *arguments, stdin=b""):
    """The output of a program such as age or zstd. The test is skipped without it."""
    if not shutil.which(program):
        pytest.skip(f"needs {program}")
    return subprocess.check_output([program, *arguments], input=stdin, timeout=TIMEOUT_S)


class Key:
    """A new key pair, with the arguments that name each half."""

    def __init__(self, path):
        self.path = path
        path.write_bytes(stock("age-keygen"))
        self.public = ["--recipient", stock("age-keygen", "-y", path).decode().strip()]
        self.private = ["--identity", path]


class Backup:
    def __init__(self, new_cluster):
        self.new_cluster, self.owner = new_cluster, new_cluster(0)
        self.path = self.owner.root / "backup"

    def launch(self, node, *flags):
        self.tool = Background(self.owner, node, "backup", self.path, *flags)

    def start(self, node, *flags):
        self.launch(node, *flags)
        self.tool.wait_until("a snapshot", lambda: self.files("*.rkv"))

    def files(self, pattern):
        return sorted(self.path.glob(f"*/{pattern}"))

    def catch_up(self, node):
        """Wait until the backup has all that `node` has committed."""
        mark = b"mark %d" % time.monotonic_ns()
        node.call("SET", "mark", mark)
        self.tool.wait_until(
            "the last write", lambda: any(mark in log.read_bytes() for log in self.files("log-*"))
        )

    def stop(self, node):
        self.catch_up(node)
        self.tool.stop()

    def inspect(self, *flags, **options):
        return execute(
            "raftkvd", "snapshot", "inspect", self.path, *flags, **options
        ).stdout.decode()

    def describe(self, *flags, **options):
        (lineage,) = json.loads(self.inspect("--json", *flags, **options))["lineages"]
        return lineage

    def try_restore(self, *flags, source=None, settings=None, **options):
        # A long election timeout would only delay the start of a single node.
        (node,) = self.new_cluster(1, DEFAULT_ELECTIONS | (settings or {})).nodes
        arguments = ["restore", source or self.path, "-c", node.write_config(), *flags]
        return node, text_of(execute("raftkvd", "snapshot", *arguments, **options))

    def restore(self, *flags, **options):
        node, _ = self.try_restore(*flags, **options)
        node.start()
        node.wait_healthy()
        return node

    def refusal(self, *flags, code=1, **options):
        node, output = self.try_restore(*flags, code=code, **options)
        written = {path.name for path in node.data.glob("*")} - {"awaits-restore"}
        assert not written, "the data directory was written"
        return output
