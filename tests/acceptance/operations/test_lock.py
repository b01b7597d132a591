"""`rkv-cli lock` runs a command only while it holds the lock.

The commands block on their stdin, so a test decides when they end. A holder that must survive has
a TTL of at least 10 s, which tolerates a busy machine.
"""

import itertools
import os
import re
import shlex
import signal
import socket
import subprocess
import threading
import time
from contextlib import suppress

import pytest
from client_proxy import Links, Proxy
from faults import spawn
from harness import BIN, HOST, KIB, MIB, ROOT, TIMEOUT_S, ReplyError, paused, wait_for
from terminals import DEFAULT_SIGNALS, Terminal, is_running

NAME = "lock:report"
USAGE, LOST, HELD, CLUSTER_ERROR, NOT_EXECUTABLE, NOT_FOUND = 2, 123, 124, 125, 126, 127
FORWARDED = ["HUP", "INT", "QUIT", "TERM", "USR1", "USR2", "ALRM"]
ACL_RULE = "'~lock:*' +txn +lease +set +get +getrev '+raft|nodes'"

# Shell scripts. The kernel holds the file lock of EXCLUSIVE until the script and all its
# descendants have ended, so any overlap makes the second script fail.
EXCLUSIVE = "exec 9>report.flock; flock -n 9 || exit 99"
WORK = 'echo "started $$ $RAFTKV_LOCK_TOKEN"; read -r line; exit 0'
# A background process would otherwise get /dev/null as its stdin.
GRANDCHILD = "exec 8<&0; (cat <&8 &)"


def shell(*lines):
    return ["sh", "-c", "\n".join(lines)]


class Job:
    """One rkv-cli. Its command outlives neither it nor the pipe to its stdin."""

    def __init__(self, cleanup, path, arguments, stderr):
        self.stdout, self.stderr = path.with_suffix(".out"), path.with_suffix(".log")
        with self.stdout.open("wb") as out, self.stderr.open("wb") as log:
            self.process = subprocess.Popen(
                [*DEFAULT_SIGNALS, *arguments],
                stdin=subprocess.PIPE,
                stdout=out,
                stderr=stderr or log,
                cwd=path.parent,
                start_new_session=True,
            )
        cleanup.enter_context(self.process)
        cleanup.callback(self.process.kill)

    def expect(self, text):
        wait_for(repr(text), lambda: self.has_exited() or text in self.stdout.read_text())
        assert text in self.stdout.read_text(), (self.process.poll(), self.stderr.read_text())

    def started(self):
        self.expect("started")
        self.command_pid, self.token = map(int, self.stdout.read_text().split()[1:3])
        return self

    def has_started(self):
        return "started" in self.stdout.read_text()

    def has_exited(self):
        return self.process.poll() is not None

    def send(self, name):
        self.process.send_signal(signal.Signals[f"SIG{name}"])

    def wait(self):
        return self.process.wait(TIMEOUT_S)

    def finish(self):
        self.process.stdin.close()
        return self.wait()


@pytest.fixture
def lock(tmp_path, cleanup):
    """A factory of jobs. `options` follow the lock's name, and `flags` precede `lock`."""
    (tmp_path / "jobs").mkdir()
    paths = (tmp_path / "jobs" / f"job{number}" for number in itertools.count(1))

    def start(address, *options, command=None, flags=(), wrapper=(), stderr=None):
        arguments = [*wrapper, BIN / "rkv-cli", "-c", address, *flags, "lock", NAME, *options]
        command = shell(EXCLUSIVE, WORK) if command is None else command
        return Job(cleanup, next(paths), [*arguments, "--", *command], stderr)

    return start


@pytest.fixture
def waiter(lock, cleanup):
    """A factory of jobs that have found the lock held, which they report only to a terminal."""

    def start(*arguments, **options):
        terminal = Terminal(cleanup)
        job = lock(*arguments, stderr=terminal.device, **options)
        terminal.expect("waiting")
        return job

    return start


@pytest.fixture
def server(shared_node):
    """An empty node that the tests share, and must not stop or configure."""
    for lease in shared_node.call("LEASE", "LIST"):
        shared_node.pipeline(("LEASE", "REVOKE", lease))
    shared_node.call("FLUSHALL")
    return shared_node


def assert_released(node):
    assert node.pipeline(("GET", NAME), ("LEASE", "LIST")) == [None, []]


def wait_for_renewals(node, count=1):
    (lease,) = wait_for("the lease", lambda: node.call("LEASE", "LIST"))
    left_ms = []

    def is_renewed():
        left_ms.append(node.call("LEASE", "TTL", lease)[0])
        return sum(new > old for old, new in itertools.pairwise(left_ms)) >= count

    wait_for("a renewal", is_renewed)


def intercept_acquisition(cleanup, node, action):
    """Return a relay's address. It calls `action(client)` before the reply that grants the lock."""
    listener = cleanup.enter_context(socket.create_server((HOST, 0)))
    cleanup.callback(listener.shutdown, socket.SHUT_RDWR)
    actions = [action]

    def copy(source, sink, carries_replies):
        with suppress(OSError):
            while data := source.recv(64 * KIB):
                if carries_replies and actions and node.call("EXISTS", NAME):
                    actions.pop()(sink)
                sink.sendall(data)
            sink.shutdown(socket.SHUT_WR)

    def accept():
        with suppress(OSError):
            while True:
                near = cleanup.enter_context(listener.accept()[0])
                far = cleanup.enter_context(socket.create_connection((HOST, node.port)))
                spawn(copy, near, far, False)
                spawn(copy, far, near, True)

    spawn(accept)
    return f"{HOST}:{listener.getsockname()[1]}"


@pytest.mark.parametrize("flags", [[], ["--text"]], ids=["framed", "text"])
def test_lock_is_a_leased_key_whose_revision_is_the_token(server, lock, flags):
    holder = lock(server.address, flags=flags).started()
    owner, revision = server.call("GETREV", NAME)
    assert revision == holder.token
    assert socket.gethostname() in owner.decode()
    assert str(holder.process.pid) in owner.decode()
    (lease,) = server.call("LEASE", "LIST")
    assert server.call("LEASE", "TTL", lease, "KEYS")[1:] == [30_000, [NAME.encode()]]
    assert server.call("SET", NAME, "worker-2", "NX") is None
    assert os.getpgid(holder.command_pid) == holder.command_pid
    assert holder.finish() == 0
    assert_released(server)


def test_command_gets_its_arguments_and_streams_unchanged(server, lock):
    arguments = [b"two words", b"$HOME", b"*", b"", b"--ttl", b"-h", b"--", b"caf\xe9.csv"]
    script = shell('printf "%s\\n" "$@"; cat; echo warning >&2')
    job = lock(server.address, command=[*script, "report", *arguments])
    job.process.stdin.write(b"input")
    assert job.finish() == 0
    assert job.stdout.read_bytes().split(b"\n") == [*arguments, b"input"]
    assert job.stderr.read_text() == "warning\n"


@pytest.mark.parametrize(
    ("command", "code"),
    [
        (shell("exit 42"), 42),
        (shell("kill -KILL $$"), 128 + signal.SIGKILL),
        (shell("kill -PIPE $$"), 128 + signal.SIGPIPE),
        ([ROOT / "README.md"], NOT_EXECUTABLE),
        (["./missing-report"], NOT_FOUND),
    ],
)
def test_failed_command_sets_the_exit_code_and_releases(server, lock, command, code):
    assert lock(server.address, command=command).wait() == code
    assert_released(server)


def test_exit_code_survives_a_parent_that_ignores_sigchld(server, lock):
    wrapper = ["env", "--ignore-signal=CHLD"]
    assert lock(server.address, wrapper=wrapper, command=shell("exit 42")).wait() == 42


def test_usage_errors(server, lock):
    for options in ("--ttl 0", "--ttl 999ms", "--ttl 25h", "--wait soon", "--timeot 5s"):
        assert lock(server.address, *options.split()).finish() == USAGE, options
    for flag in ("-x", "--latency", "--pipe", "--stat", "--scan", "--bigkeys", "--watch=lock:"):
        assert lock(server.address, flags=[flag]).finish() == USAGE, flag
    assert lock(server.address, command=[]).wait() == USAGE
    assert_released(server)


def test_contenders_run_one_at_a_time_with_rising_tokens(server, lock, tmp_path):
    command = shell(EXCLUSIVE, "echo $RAFTKV_LOCK_TOKEN >>../tokens; sleep 0.05")
    jobs = [lock(server.address, command=command) for _ in range(8)]
    assert [(job.wait(), job.stderr.read_text()) for job in jobs] == [(0, "")] * 8
    tokens = [int(line) for line in (tmp_path / "tokens").read_text().split()]
    assert tokens == sorted(set(tokens))
    assert_released(server)


@pytest.mark.parametrize(("period", "seconds"), [("0", 0), ("1s", 1)])
def test_wait_ends_with_the_name_of_the_holder(server, lock, period, seconds):
    assert lock(server.address, "--wait", period).finish() == 0
    server.call("SET", NAME, "worker-1", "NX")
    start = time.monotonic()
    job = lock(server.address, "--wait", period)
    assert job.wait() == HELD
    assert time.monotonic() - start >= seconds
    assert "worker-1" in job.stderr.read_text()
    assert not job.has_started()
    assert server.pipeline(("GET", NAME), ("LEASE", "LIST")) == [b"worker-1", []]


def test_lock_is_held_until_the_whole_group_has_ended(server, lock):
    holder = lock(server.address, command=shell(GRANDCHILD, "echo started $$ 0; exit 42")).started()
    wait_for("the shell to exit", lambda: not is_running(holder.command_pid))
    assert lock(server.address, "--wait", "1s").wait() == HELD
    assert holder.finish() == 42
    assert_released(server)


@pytest.mark.linux
@pytest.mark.parametrize("ending", ["signal", "loss", "exit"])
def test_descendant_with_its_own_group_belongs_to_the_command(server, lock, ending):
    worker = f"exec 8<&0; timeout 600 {shlex.join(shell(WORK))} <&8 &"
    holder = lock(server.address, "--ttl", "10s", command=shell(worker)).started()
    assert lock(server.address, "--wait", "200ms").wait() == HELD
    if ending == "signal":
        holder.send("TERM")
    elif ending == "loss":
        server.call("DEL", NAME)
    else:
        holder.process.stdin.close()
    assert (holder.wait() == LOST) == (ending == "loss")
    assert not is_running(holder.command_pid)


@pytest.mark.slow
@pytest.mark.linux
def test_script_starts_no_further_step_after_the_loss(server, lock):
    steps = "for part in $(seq 30); do (timeout 600 cat <&8; timeout 600 cat <&8) & done"
    command = shell(EXCLUSIVE, "exec 8<&0", steps, WORK)
    holder = lock(server.address, "--ttl", "10s", command=command).started()
    server.call("DEL", NAME)
    assert holder.wait() == LOST
    assert lock(server.address).finish() == 0


def test_daemon_does_not_keep_the_lock(server, lock):
    daemon = f"exec 8<&0; setsid {shlex.join(shell(WORK))} <&8 &"
    holder = lock(server.address, command=shell(daemon))
    assert holder.wait() == 0
    wait_for("the daemon", holder.has_started)
    assert is_running(holder.started().command_pid)
    assert_released(server)


def test_each_database_has_its_own_lock(server, lock):
    server.call("SET", NAME, "worker-1")
    holder = lock(server.address, "--ttl", "10s", flags=["--db", "3"]).started()
    wait_for_renewals(server)
    assert lock(server.address, "--wait", "0", flags=["-n", "3"]).wait() == HELD
    assert holder.finish() == 0
    assert server.pipeline(("GET", NAME), ("SELECT", 3), ("GET", NAME)) == [b"worker-1", "OK", None]


@pytest.mark.parametrize("name", FORWARDED)
def test_signal_reaches_the_group_which_shuts_down_under_the_lock(server, lock, name):
    # A shell can defer a trap if the signal arrives just before `read`, so this one polls.
    worker = shell(
        f"ulimit -c 0; trap 'echo stopping; read -r line; exit 42' {name}",
        "echo started $$ 0; while kill -0 $PPID; do sleep 0.05; done",
    )
    command = shell(f"trap : {name}", shlex.join(worker), "exit $?")
    holder = lock(server.address, command=command).started()
    holder.send(name)
    holder.expect("stopping")
    assert lock(server.address, "--wait", "0").wait() == HELD
    assert holder.finish() == 42
    assert_released(server)


@pytest.mark.parametrize("name", FORWARDED)
def test_signal_ends_a_waiter(server, waiter, name):
    server.call("SET", NAME, "worker-1")
    job = waiter(server.address)
    job.send(name)
    assert job.wait() == (-signal.SIGINT if name == "INT" else 128 + signal.Signals[f"SIG{name}"])
    assert not job.has_started()
    assert server.call("GET", NAME) == b"worker-1"


def test_nohup_protects_the_waiter_and_the_command(server, waiter):
    server.call("SET", NAME, "worker-1")
    job = waiter(server.address, wrapper=["env", "--ignore-signal=HUP"])
    job.send("HUP")
    server.call("DEL", NAME)
    job.started().send("HUP")
    os.kill(job.command_pid, signal.SIGHUP)
    assert job.finish() == 0


def test_signal_during_the_acquisition_keeps_the_command_from_starting(server, lock, cleanup):
    is_signalled = threading.Event()
    address = intercept_acquisition(cleanup, server, lambda _: is_signalled.wait(TIMEOUT_S))
    # An attempt to start this command would change the exit code.
    job = lock(address, "--ttl", "5m", command=["./missing-report"])
    wait_for("the lock", lambda: server.call("EXISTS", NAME))
    job.send("TERM")
    is_signalled.set()
    assert job.wait() == 128 + signal.SIGTERM
    assert_released(server)


@pytest.mark.parametrize("flags", [[], ["--text"]], ids=["framed", "text"])
def test_lost_reply_does_not_make_a_job_wait_for_itself(server, lock, cleanup, flags):
    dropped = threading.Event()

    def disconnect(client):
        dropped.set()
        client.shutdown(socket.SHUT_RDWR)

    address = intercept_acquisition(cleanup, server, disconnect)
    holder = lock(address, "--ttl", "5m", "--wait", "0", flags=flags).started()
    assert dropped.is_set()
    assert holder.token == server.call("GETREV", NAME)[1]
    assert holder.finish() == 0
    assert_released(server)


# `timeout` ignores SIGTTIN, so only its child stops for lack of the terminal.
@pytest.mark.parametrize(
    "wrapper",
    [[], pytest.param(["timeout", "--foreground", "600"], marks=pytest.mark.linux)],
    ids=["sh", "timeout"],
)
def test_command_borrows_the_terminal_and_is_not_suspended(server, cleanup, wrapper):
    terminal = Terminal(cleanup)
    command = shell('read -r month; echo "month=$month"; read -r year; echo "year=$year"')
    command = [*wrapper, *command]
    line = shlex.join([str(BIN / "rkv-cli"), "-c", server.address, "lock", NAME, "--", *command])
    script = shell(line, 'echo "code=$?"; read -r answer; echo "answer=$answer"')
    streams = dict.fromkeys(["stdin", "stdout", "stderr"], terminal.device)
    process = subprocess.Popen([*DEFAULT_SIGNALS, "setsid", "--ctty", *script], **streams)
    cleanup.enter_context(process)
    cleanup.callback(process.kill)
    for keys, output in [
        ("May\n", "month=May"),
        ("\x1a", "^Z"),
        ("2026\n", "year=2026\r\ncode=0"),
        ("yes\n", "answer=yes"),
    ]:
        terminal.type(keys)
        terminal.expect(output)
    assert_released(server)


def test_stale_release_leaves_the_next_holder_alone(server, lock):
    # With this TTL, the first holder releases before a renewal shows it the loss.
    first = lock(server.address, "--ttl", "1h", command=shell(WORK)).started()
    server.call("DEL", NAME)
    second = lock(server.address).started()
    assert first.finish() in (0, LOST)
    assert server.call("GETREV", NAME)[1] == second.token > first.token
    assert second.finish() == 0


@pytest.mark.slow
@pytest.mark.parametrize("change", [("DEL", NAME), ("SET", NAME, "worker-2")], ids=["del", "set"])
def test_lost_lock_kills_the_whole_group(server, lock, change):
    command = shell(EXCLUSIVE, "trap '' TERM", GRANDCHILD, WORK)
    holder = lock(server.address, "--ttl", "10s", command=command).started()
    _, value = server.pipeline(change, ("GET", NAME))
    assert holder.wait() == LOST
    assert NAME in holder.stderr.read_text()
    assert server.call("GETDEL", NAME) == value
    assert lock(server.address).finish() == 0


@pytest.mark.slow
def test_holder_that_is_cut_off_is_dead_before_the_next_starts(new_cluster, lock, waiter):
    cluster = new_cluster(1)
    links = Links(cluster)
    (node,) = cluster.start().nodes
    command = shell(
        EXCLUSIVE,
        f"trap '' TERM; {GRANDCHILD}",
        "trap 'echo ignored' TERM; echo started $$ $RAFTKV_LOCK_TOKEN; until cat; do :; done",
    )
    # SIGKILL precedes the expiry by a tenth of the TTL.
    holder = lock(node.advertised, "--ttl", "15s", command=command).started()
    successor = waiter(node.address)
    with links.cut([node]):
        assert successor.started().token > holder.token
        assert holder.wait() == LOST
    holder.expect("ignored")
    assert node.advertised in holder.stderr.read_text()
    assert successor.finish() == 0


@pytest.mark.slow
@pytest.mark.linux
def test_lock_of_a_paused_or_killed_holder_passes_on_after_the_ttl(server, lock):
    # Two databases let both cases share the wait.
    def start(database, *options):
        command = shell("trap '' TERM", WORK)
        return lock(server.address, *options, flags=["--db", database], command=command).started()

    stopped, killed = start("0", "--ttl", "10s"), start("1", "--ttl", "10s")
    with paused([stopped]):
        killed.send("KILL")
        wait_for("the command to end", lambda: not is_running(killed.command_pid))
        assert start("1").token > killed.token
        successor = start("0")
        # Only the fencing token protects against this overlap.
        assert is_running(stopped.command_pid)
    assert stopped.wait() == LOST
    assert not is_running(stopped.command_pid)
    assert server.call("GETREV", NAME)[1] == successor.token > stopped.token


@pytest.mark.slow
@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "hung"])
def test_holder_and_waiter_outlast_the_only_node_they_were_given(new_cluster, lock, waiter, fault):
    leader, follower, _ = new_cluster(3).start().leader_first()
    holder = lock(leader.address, "--ttl", "20s").started()
    successor = waiter(leader.address)
    leader.process.send_signal(fault)
    # The election extends the lease too, which must not count as a renewal.
    wait_for("a new leader", lambda: follower.call("SET", "report:status", "running"))
    wait_for_renewals(follower)
    assert not successor.has_started()
    assert holder.finish() == 0
    assert successor.started().finish() == 0


@pytest.mark.slow
def test_holding_and_waiting_outlast_the_ttl_on_a_slow_link(new_cluster, lock, waiter):
    cluster = new_cluster(1)
    Links(cluster, delay_s=0.1)
    (node,) = cluster.start().nodes
    holder = lock(node.advertised, "--ttl", "10s").started()
    successor = waiter(node.advertised, "--ttl", "10s")
    time.sleep(10.5)
    assert not successor.has_started()
    assert holder.finish() == 0
    assert successor.started().token == node.call("GETREV", NAME)[1]
    assert successor.finish() == 0


@pytest.mark.slow
def test_outage_ends_only_a_limited_wait_and_keeps_the_exit_code(node, lock, waiter):
    holder = lock(node.address, "--ttl", "1m", command=shell(f"({WORK})", "exit 42")).started()
    patient, limited = waiter(node.address), waiter(node.address, "--wait", "8s")
    node.kill()
    late = lock(node.address)
    assert holder.finish() == 42
    for job in (late, limited):
        assert job.wait() == CLUSTER_ERROR
        assert not job.has_started()
    assert node.address in late.stderr.read_text()
    node.start()
    node.wait_healthy()
    node.call("DEL", NAME)
    assert patient.started().finish() == 0


@pytest.mark.slow
def test_documented_acl_rule_is_enough(node, lock, waiter):
    assert ACL_RULE in (ROOT / "docs/CLI.md").read_text()
    node.call("ACL", "SETUSER", "cron", "on", ">cron-password", *shlex.split(ACL_RULE))
    login = ["--user", "cron", "-a", "cron-password"]
    holder = lock(node.address, "--ttl", "10s", flags=login).started()
    successor = waiter(node.address, flags=login)
    wait_for_renewals(node)
    assert holder.finish() == 0
    assert successor.started().finish() == 0
    assert_released(node)
    assert node.call("ACL", "LOG") == []

    node.call("ACL", "SETUSER", "cron", "-raft|nodes")
    assert lock(node.address, flags=login).finish() == 0
    node.call("ACL", "SETUSER", "cron", "resetkeys")
    denied = lock(node.address, flags=login)
    assert denied.wait() == CLUSTER_ERROR
    assert "NOPERM" in denied.stderr.read_text()
    assert not denied.has_started()


@pytest.mark.slow
def test_holder_renews_at_the_memory_limit_and_is_not_evicted(new_node, lock):
    node = new_node({"limits.max_memory": MIB, "limits.cache_keys": ["lock:"]})
    wait_for("the cache keys", lambda: "lock:" in node.info()["cache_keys"])
    node.call("SET", "lock:invoices", "worker-1")
    holder = lock(node.address, "--ttl", "10s").started()

    def is_full():
        (reply,) = node.pipeline(("RPUSH", "reports", bytes(256 * KIB)))
        return isinstance(reply, ReplyError) and reply.code == "OOM"

    wait_for("the memory limit", is_full)
    wait_for("an eviction", lambda: not node.call("EXISTS", "lock:invoices"))
    wait_for_renewals(node)
    assert node.call("GETREV", NAME)[1] == holder.token
    assert holder.finish() == 0
    assert_released(node)


def test_contender_gets_the_lock_at_the_memory_limit(new_node, lock, waiter):
    node = new_node({"limits.max_memory": MIB})
    node.call("RPUSH", "reports", bytes(2 * MIB))
    assert node.pipeline(("RPUSH", "reports", "more"))[0].code == "OOM"
    holder = lock(node.address).started()
    successor = waiter(node.address)
    assert holder.finish() == 0
    assert successor.started().finish() == 0


@pytest.mark.slow
def test_jobs_on_all_nodes_run_in_order_and_a_killed_waiter_is_skipped(new_cluster, lock):
    nodes = new_cluster(3).start().nodes
    holder, jobs = lock(nodes[0].address, "--ttl", "5m").started(), []
    for node in nodes * 2:
        jobs.append(lock(node.address, "--ttl", "5m"))
        wait_for("it", lambda: sum(it.info()["blocked_clients"] for it in nodes) == len(jobs))
    jobs.pop(0).process.kill()
    wait_for("its end", lambda: sum(it.info()["blocked_clients"] for it in nodes) == len(jobs))
    for job in jobs:
        assert holder.finish() == 0
        holder = job.started()
    assert holder.finish() == 0


def test_descendants_end_when_the_holder_is_killed(node, lock):
    holder = lock(node.address, "--ttl", "5m", command=shell(EXCLUSIVE, GRANDCHILD, WORK)).started()
    holder.send("KILL")
    probe = ["flock", "-n", holder.stdout.with_name("report.flock"), "true"]
    wait_for("the descendants to end", lambda: subprocess.call(probe) == 0)
    node.call("DEL", NAME)
    assert lock(node.address).started().finish() == 0


def test_lock_polls_for_a_user_who_may_not_block(new_cluster, lock, waiter):
    cluster = new_cluster(1).start()
    cluster.nodes[0].call("ACL", "SETUSER", "default", "-@blocking")
    check_hand_over(cluster, lock, waiter)


@pytest.mark.parametrize("is_held", [False, True], ids=["old node", "held upgrade"])
def test_lock_is_handed_over_before_the_upgrade_is_final(new_cluster, old_bin, lock, waiter, is_held):
    cluster = new_cluster(1, binaries=old_bin).start()
    (node,) = cluster.nodes
    if is_held:
        node.stop()
        node.bin, node.env = BIN, {"RAFTKV_UPGRADE_HOLD": "true"}
        node.start()
        node.wait_healthy()
    check_hand_over(cluster, lock, waiter)


def check_hand_over(cluster, lock, waiter):
    (node,) = cluster.nodes
    holder = lock(node.address).started()
    successor = waiter(Proxy(cluster).start().address, flags=["--text"])
    assert lock(node.address, "--wait", "200ms").wait() == HELD
    assert holder.finish() == 0
    assert successor.started().token > holder.token
    assert successor.finish() == 0
    assert_released(node)


def test_client_unblock_with_an_error_ends_a_waiter(server, lock):
    server.call("SET", NAME, "worker-1")
    job = lock(server.address)
    pattern = rb"id=(\d+) .* cmd=acquire"
    client = wait_for("the wait", lambda: re.search(pattern, server.call("CLIENT", "LIST")))
    assert server.call("CLIENT", "UNBLOCK", client[1], "ERROR") == 1
    assert job.wait() == CLUSTER_ERROR
    assert "UNBLOCKED" in job.stderr.read_text()
