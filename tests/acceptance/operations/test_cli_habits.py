"""The options and the prompt that rkv-cli shares with redis-cli."""

import os
import pty
import select
import subprocess

import pytest
from harness import BIN, wait_for
from keyspace import dump, run
from transfer import cli, execute, text_of


def test_scan(node):
    node.fill(2500, b"")
    run(node, ["SELECT", 3], ["MSET", "user:1", 1, "user:é 2", 2, "other", 3])
    assert sorted(cli(node, "--scan").splitlines()) == [f"key:{n:06}" for n in range(2500)]
    assert cli(node, "--scan", "--pattern", "*2499") == "key:002499\n"
    assert cli(node, "--scan", "--pattern", "user:*") == ""
    found = cli(node, "-n", 3, "--scan", "--pattern", "user:*")
    assert sorted(found.splitlines()) == ["user:1", "user:é 2"]
    cli(node, "--pattern", "*", code=2)
    cli(node, "--scan", "GET", "key", code=2)


@pytest.mark.parametrize("option", ["--db", "--text", "url"])
def test_every_mode_uses_the_selected_database(node, option):
    def tool(*arguments, **options):
        if option == "url":
            target = ["-u", f"redis://{node.address}/3"]
        else:
            target = ["-c", node.address, "--db", 3] + ["--text"] * (option == "--text")
        return text_of(execute("rkv-cli", *target, *arguments, **options))

    run(node, ["MSET", "count", 100, "decoy", "d" * 1000])
    before = dump(node)
    assert tool("INCR", "count") == "1\n"
    assert tool(stdin=b"INCR count\nGET count\nMULTI\nINCR count\nEXEC\n").split()[-1] == "3"
    tool("--pipe", stdin=b"INCR count\nGET count\nEXISTS decoy\nINCR count\n")
    tool("--latency", "--count", 2, "INCR", "count")
    tool("-x", "SET", "logo", stdin=b"image")
    assert sorted(tool("--scan").split()) == ["count", "logo"]
    largest = tool("--bigkeys")
    assert "logo" in largest and "decoy" not in largest
    changes = tool("--watch", "", "--from", 0, "--count", 8)
    assert "logo" in changes and "decoy" not in changes
    assert {key: value for key, value in dump(node).items() if key[0] == 0} == before
    assert run(node, ["SELECT", 3], ["MGET", "count", "logo"])[1] == [b"7", b"image"]


def test_last_argument_from_standard_input(node):
    for value in (b"", b"line\n", bytes(range(256)) * 1000):
        assert cli(node, "-x", "SET", "key", stdin=value) == "OK\n"
        assert node.call("GET", "key") == value
    cli(node, "-x", code=2)


def test_prompt_shows_the_database_and_the_transaction(node, cleanup, tmp_path):
    keyboard, terminal = pty.openpty()
    cleanup.callback(os.close, keyboard)
    cleanup.callback(os.close, terminal)
    process = subprocess.Popen(
        [BIN / "rkv-cli", "-c", node.address, "-n", "2", "--history", tmp_path / "history"],
        stdin=terminal,
        stdout=terminal,
        stderr=terminal,
        env=os.environ | {"TERM": "dumb", "NO_COLOR": "1"},
    )
    cleanup.callback(process.wait)
    cleanup.callback(process.kill)

    def prompt():
        screen = bytearray()

        def has_prompt():
            if select.select([keyboard], [], [], 0)[0]:
                screen.extend(os.read(keyboard, 4096))
            return screen.endswith(b"> ")

        wait_for("a prompt", has_prompt)
        return screen.decode().splitlines()[-1].removeprefix(node.address)

    assert prompt() == "[2]> "
    for line, expected in [
        ("SELECT 99", "[2]> "),
        ("MULTI", "[2](TX)> "),
        ("SET key 1", "[2](TX)> "),
        ("EXEC", "[2]> "),
        ("SELECT 0", "> "),
        ("multi", "(TX)> "),
        ("SELECT 4", "[4](TX)> "),
        ("DISCARD", "> "),
        ("MULTI", "(TX)> "),
        ("SELECT 5", "[5](TX)> "),
        ("EXEC", "[5]> "),
        ("RESET", "> "),
    ]:
        os.write(keyboard, f"{line}\n".encode())
        assert prompt() == expected, line


def test_empty_history_name_is_accepted(node):
    assert cli(node, "--history", "", "PING") == "PONG\n"
