"""On a terminal, `rkv-cli lock` behaves like `flock`. The tests type into an interactive bash.

Expected output is computed, so that the echo of a typed line cannot match it.
"""

import os
import re
import shlex
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest
from harness import BIN, wait_for
from terminals import DEFAULT_SIGNALS, Terminal, is_running

PROGRAMS = {
    "ask": 'echo "asking $$." >&2; read -r answer; echo "answer=$answer"',
    "ask-secretly": 'stty -echo; ./ask </dev/tty; stty echo',
    "ask-and-abort": 'trap "exit 99" INT; ./ask',
    "work": 'echo "working $$."; exec sleep 600',
    "deploy": 'for host in a b; do echo "host=$host"; $WRAPPER "$@"; done',
}
PYTHON_PROGRAMS = {
    # Ansible's `pause` does this.
    "ask-in-foreground": """
import os
if os.tcgetpgrp(0) == os.getpgrp():
    os.execv("./ask", ["ask"])
print("answer=skipped")
""",
    "count-interrupts": """
import os, signal, sys
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])
print(f"asking {os.getpid()}.", flush=True)
signal.sigwait([signal.SIGINT])
print(f"interrupts={1 + bool(signal.sigtimedwait([signal.SIGINT], 1))}")
""",
}


class Shell(Terminal):
    def __init__(self, cleanup, directory, wrapper):
        super().__init__(cleanup)
        programs = [("/bin/sh", PROGRAMS), (sys.executable, PYTHON_PROGRAMS)]
        for interpreter, sources in programs:
            for name, source in sources.items():
                (directory / name).write_text(f"#!{interpreter}\n{source}\n")
                (directory / name).chmod(0o755)
        self.process = subprocess.Popen(
            [*DEFAULT_SIGNALS, "setsid", "--ctty", "bash", "--norc", "--noediting", "-i"],
            **dict.fromkeys(["stdin", "stdout", "stderr"], self.device),
            cwd=directory,
            env=os.environ | {"WRAPPER": wrapper, "PS1": "ready $? ", "HISTFILE": ""},
        )
        cleanup.enter_context(self.process)
        cleanup.callback(self.kill_session)
        self.expect("ready 0")

    def session(self):
        for path in Path("/proc").glob("[0-9]*"):
            with suppress(ProcessLookupError):
                if os.getsid(int(path.name)) == self.process.pid:
                    yield int(path.name)

    def kill_session(self):
        for pid in self.session():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def is_idle(self):
        """Whether all processes sleep. The shell is read last, so it has seen what the others did."""
        stats = (Path(f"/proc/{pid}/stat") for pid in [*self.session(), self.process.pid])
        return all(it.read_text().rpartition(") ")[2][0] == "S" for it in stats)

    def enter(self, keys, output):
        self.screen = ""
        self.type(keys)
        self.expect(output)

    def start(self, line, verb="asking"):
        """Return the process ID that the program prints."""
        self.enter(line + "\n", verb)
        return self.process_id(verb)

    def process_id(self, verb):
        self.screen = self.screen[self.screen.index(verb) :]
        self.expect(".")
        return int(re.match(rf"{verb} (\d+)", self.screen)[1])


def is_stopped(pid):
    return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] == "T"


@pytest.fixture
def name(tmp_path):
    return f"lock:{tmp_path.name}"


@pytest.fixture
def shell(shared_node, cleanup, tmp_path, name):
    words = [str(BIN / "rkv-cli"), "-c", shared_node.address, "lock", name, "--ttl", "10s", "--"]
    return Shell(cleanup, tmp_path, shlex.join(words))


@pytest.fixture(params=["flock", "rkv-cli"])
def either(request, cleanup, tmp_path):
    """A shell in which $WRAPPER is one of the two programs."""
    if request.param == "flock":
        return Shell(cleanup, tmp_path, "flock report.flock")
    return request.getfixturevalue("shell")


@pytest.mark.parametrize(
    "program", ["ask", "ask-secretly", pytest.param("ask-in-foreground", marks=pytest.mark.linux)]
)
@pytest.mark.parametrize(
    "line",
    ["$WRAPPER {}", 'echo "$($WRAPPER {})"', "$WRAPPER {} | cat", "$WRAPPER {} > >(cat)"],
    ids=["plain", "substituted", "piped", "redirected"],
)
def test_prompt_gets_its_answer(either, line, program):
    either.start(line.format(f"./{program}"))
    either.enter("May\n", "answer=")
    either.expect("ready 0")
    assert "answer=May" in either.screen


@pytest.mark.parametrize(
    "program", ["ask", pytest.param("ask-and-abort", marks=pytest.mark.linux), "work"]
)
@pytest.mark.parametrize("interpreter", ["sh", "bash"])
def test_ctrl_c_ends_the_calling_loop(either, interpreter, program):
    either.start(f"{interpreter} deploy ./{program}", "working" if program == "work" else "asking")
    either.enter("\x03", "ready 130")
    assert "host=b" not in either.screen


@pytest.mark.linux
def test_ctrl_c_reaches_a_stopped_command(either):
    command = either.start("$WRAPPER ./work", "working")
    os.kill(command, signal.SIGSTOP)
    wait_for("the command to stop", lambda: is_stopped(command))
    either.enter("\x03", "ready 130")
    wait_for("the command to end", lambda: not is_running(command))


def test_ctrl_c_arrives_once(either):
    either.start("$WRAPPER ./count-interrupts")
    either.enter("\x03", "interrupts=1")


@pytest.mark.linux
def test_pager_keeps_the_terminal_after_the_command_has_asked(either):
    pager = 'read -r line; ./ask </dev/tty | sed s/answer/pager/; touch paged; cat'
    command = "sh -c './ask; until test -e paged; do sleep 0.05; done'"
    either.start(f"$WRAPPER {command} | ({pager})")
    either.start("May")
    either.enter("q\n", "pager=q")
    either.expect("ready 0")


@pytest.mark.parametrize("pipeline", ["", "| cat"])
def test_background_job_asks_after_fg(shell, pipeline):
    command = shell.start(f"$WRAPPER ./ask {pipeline} &")
    wait_for("the command to stop", lambda: is_stopped(command))
    shell.enter("echo $((6 * 7)); fg\n", "42")
    shell.enter("May\n", "answer=May")


def test_prompt_of_a_suspended_script_leaves_the_input_to_the_shell(either):
    command = either.start("sh deploy ./ask")
    either.enter("\x1a", "Stopped")
    # The shell reports only the script. A read that has not seen its signal yet takes any input.
    wait_for("the suspension", lambda: is_stopped(command))
    either.enter("sleep 2; echo $((6 * 7))\n", "42")
    wait_for("the command to stop", lambda: is_stopped(command))
    either.enter("echo $((6 * 8)); fg\n", "48")
    either.enter("May\n", "answer=May")


@pytest.mark.parametrize("pipeline", ["", "| cat"])
def test_ctrl_z_does_not_leave_the_job_suspended(shell, pipeline):
    shell.start(f"$WRAPPER ./ask {pipeline}")
    shell.enter("\x1a", "^Z")
    # If the job ended before bash saw `cat` continue, bash would report it as stopped.
    wait_for("the job to continue", shell.is_idle)
    shell.enter("May\n", "answer=May")
    shell.expect("ready 0")


@pytest.mark.linux
def test_command_with_its_own_group_gets_the_terminal_and_passes_ctrl_c_on(shell):
    shell.start("bash deploy timeout 600 sh -c './ask; ./ask'")
    shell.enter("May\n", "answer=May")
    shell.expect("asking")
    shell.enter("\x03", "ready 130")
    assert "host=b" not in shell.screen


@pytest.mark.linux
@pytest.mark.parametrize(("ending", "code"), [("loss", 123), ("signal", 128 + signal.SIGTERM)])
def test_command_and_its_descendants_end_but_not_their_neighbours(
    shell, shared_node, name, tmp_path, ending, code
):
    stubborn = "trap '' TERM;" if ending == "loss" else ""
    (tmp_path / "job").write_text(
        f"{stubborn} echo $PPID >holder; (sleep 600 & echo $! >orphan)\n"
        "timeout 600 sleep 600 & echo $! >grouped; ./work; exit 1\n"
    )
    line = '{ $WRAPPER sh job > >(cat; echo "logger=$?"); echo "code=$?"; } | cat'
    pids = [shell.start(line, "working")]
    pids += [int((tmp_path / file).read_text()) for file in ("orphan", "grouped")]
    if ending == "loss":
        shared_node.call("DEL", name)
    else:
        os.kill(int((tmp_path / "holder").read_text()), signal.SIGTERM)
    for output in (f"code={code}", "logger=0", "ready 0"):
        shell.expect(output)
    assert not any(map(is_running, pids))
    assert not shared_node.call("EXISTS", name)


def test_loss_is_reported_after_a_ctrl_c_that_the_command_has_survived(shell, shared_node, name):
    shell.start("""$WRAPPER sh -c 'trap "" INT; ./work'""", "working")
    shell.enter("\x03", "^C")
    shared_node.call("DEL", name)
    shell.expect("ready 123")


@pytest.mark.linux
def test_script_gets_the_terminal_back_from_the_job_of_a_killed_shell(shell, shared_node, name):
    shell.enter("""sh -c 'env PS1=inner\\$? $WRAPPER bash --norc -i; ./ask'\n""", "inner0")
    shell.start("./work", "working")
    shared_node.call("DEL", name)
    shell.expect("asking")
    shell.enter("May\n", "answer=May")


def test_message_from_the_background_does_not_wait_for_the_terminal(shell):
    shell.enter('stty tostop; $WRAPPER ./missing & wait $!; echo "code=$?"\n', "code=127")
