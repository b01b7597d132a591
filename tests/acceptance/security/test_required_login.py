"""That a login is required is a fact of the cluster, which only an explicit command changes."""

import shutil
import subprocess

import pytest
from harness import BIN, TIMEOUT_S, Node, ReplyError, wait_for
from hosts import assert_names, reply
from reference import REDIS_7, start_reference
from security import PASSWORD, password_file, reload, run
from transfer import Background, cli
from verdicts import poll

FILE = "auth.password_file"
LOGIN = ("-a", PASSWORD)
ADMIN = ("on", "~*", "&*", "+@all")
CONFIRMATION = "--yes-i-lost-the-majority-for-good"


def protect(node, password=PASSWORD):
    node.settings |= password_file(node, password)
    node.credentials = [password]


def save(node):
    path = node.log.with_suffix(".rkv")
    path.unlink(missing_ok=True)
    cli(node, "-a", node.credentials[-1], "snapshot", "save", path)
    return path


def is_recorded(node):
    """Whether a backup from this node can be restored only with a password."""
    target = node.log.with_suffix(".restored")
    command = [BIN / "raftkvd", "snapshot", "restore", save(node), "--data-dir", target]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    shutil.rmtree(target, ignore_errors=True)
    assert done.returncode == 0 or FILE in done.stderr, done.stderr
    return done.returncode != 0


def wait_until_recorded(node):
    poll("the cluster to record that it requires a login", lambda: is_recorded(node))


def restart_without_file(node):
    node.kill()
    del node.settings[FILE]
    node.start()


def assert_closed(node):
    """Wait until the node has loaded its users. It must never serve the key meanwhile."""

    def refuses():
        answer = reply(node, "GET", "k")
        assert isinstance(answer, str), "the node served a client without a login"
        return answer.startswith("NOAUTH")

    wait_for(f"NOAUTH from {node}", refuses)


def assert_locked_out(node):
    assert_closed(node)
    wait_for("the failed health check", lambda: FILE in reply(node, "RAFT", "HEALTH"))
    assert_closed(node)
    for password in (PASSWORD, ""):
        assert reply(node, "AUTH", "default", password).startswith("WRONGPASS")


@pytest.fixture
def closed(node):
    """A single node that has recorded that it requires a login."""
    node.call("SET", "k", "private")
    reload(node, password_file(node, PASSWORD))
    node.credentials = [PASSWORD]
    wait_until_recorded(node)
    return node


@pytest.fixture
def closed_trio(new_cluster):
    cluster = new_cluster(3)
    for node in cluster.nodes:
        protect(node)
    cluster.start().nodes[0].call("SET", "k", "private")
    for node in cluster.nodes:
        wait_until_recorded(node)
    return cluster


def test_reload_that_loses_the_only_password_is_refused(closed):
    del closed.settings[FILE]
    with pytest.raises(ReplyError, match=FILE):
        reload(closed)
    assert_closed(closed)
    closed.call("CONFIG", "SET", "requirepass", PASSWORD)
    reload(closed)
    assert_closed(closed)
    assert closed.call("GET", "k") == b"private"


@pytest.mark.parametrize("source", ["log", "snapshot"])
def test_restart_without_the_file_stays_closed(closed, source):
    if source == "snapshot":
        closed.save()
    restart_without_file(closed)
    assert_locked_out(closed)
    closed.kill()
    protect(closed, "another")
    closed.start()
    closed.wait_healthy()
    assert closed.call("GET", "k") == b"private"


def test_new_member_and_quorum_recovery_without_the_file_stay_closed(closed_trio):
    leader, follower, _ = closed_trio.leader_first()
    new = Node(closed_trio, 4)
    new.start("--join", leader.peer_address)
    wait_for("the new node", new.info)
    leader.pipeline(["RAFT", "ADD", 4, new.peer_address, new.address])
    assert_locked_out(new)

    # After this read, the follower has applied all that was committed.
    assert follower.call("GET", "k") == b"private"
    new.kill()
    closed_trio.kill()
    del follower.settings[FILE]
    run(BIN / "raftkvd", "recover-quorum", "-c", follower.write_config(), CONFIRMATION)
    follower.start()
    assert_locked_out(follower)


def test_nothing_is_recorded_while_a_voter_lacks_the_file(new_cluster):
    cluster = new_cluster(3)
    first, second, last = cluster.nodes
    protect(first)
    protect(second)
    cluster.start()
    for leader in (first, second):
        leader.lead()
        leader.call("SET", "k", "private")
        assert not is_recorded(leader)
        assert reply(last, "GET", "k") == b"private"
    reload(last, password_file(last, PASSWORD))
    wait_until_recorded(second)
    restart_without_file(last)
    assert_locked_out(last)


def assert_restore_needs_a_password(backup, source):
    assert FILE in backup.refusal(source=source)
    password = backup.owner.root / "password"
    password.write_text("new")
    restored, _ = backup.try_restore(source=source, settings={FILE: str(password)})
    restored.start()
    assert_closed(restored)
    restored.credentials = ["new"]
    restored.wait_healthy()
    assert restored.call("GET", "k") == b"private"
    restart_without_file(restored)
    assert_locked_out(restored)


def test_restore_from_a_file_refuses_to_leave_no_login(closed, backup):
    assert_restore_needs_a_password(backup, save(closed))
    closed.call("ACL", "SETUSER", "admin", *ADMIN, ">admin")
    restored, _ = backup.try_restore(source=save(closed))
    restored.start()
    assert_closed(restored)
    assert restored.connect("admin", "admin").call("ACL", "WHOAMI") == b"admin"


def test_restore_from_a_continuous_backup_refuses_to_leave_no_login(node, backup):
    backup.start(node)
    backup.stop(node)
    snapshots = backup.files("*.rkv")
    reload(node, password_file(node, PASSWORD))
    node.credentials = [PASSWORD]
    node.call("SET", "k", "private")
    wait_until_recorded(node)
    backup.tool = Background(backup.owner, node, *LOGIN, "backup", backup.path)
    backup.stop(node)
    assert backup.files("*.rkv") == snapshots, "only the log files should have the fact"
    assert_restore_needs_a_password(backup, backup.path)


def test_backup_has_neither_the_password_nor_its_hash(closed):
    digest = run("openssl", "dgst", "-sha256", "-r", stdin=PASSWORD).split()[0]
    content = save(closed).read_bytes()
    assert b"private" in content
    for secret in (PASSWORD.encode(), digest.encode(), bytes.fromhex(digest)):
        assert secret not in content


def test_rotation_keeps_working(closed):
    reload(closed, password_file(closed, "second"))
    assert reply(closed, "AUTH", PASSWORD).startswith("WRONGPASS")
    closed.credentials = ["second"]
    closed.call("ACL", "SETUSER", "default", ">third")
    assert reply(closed, "AUTH", "second") == reply(closed, "AUTH", "third") == "OK"
    closed.call("ACL", "SETUSER", "default", "resetpass", ">third")
    assert reply(closed, "AUTH", "second").startswith("WRONGPASS")
    closed.credentials = ["third"]
    restart_without_file(closed)
    closed.wait_healthy()
    assert_closed(closed)


def test_recovery_user_reopens_a_restored_cluster(closed, backup):
    settings = password_file(closed, "rescue", "recovery_password")
    node, _ = backup.try_restore(source=save(closed), settings=settings)
    node.start()
    node.credentials = ["recovery", "rescue"]
    node.wait_healthy()
    assert_closed(node)
    node.call("ACL", "SETUSER", "default", "reset", *ADMIN, ">new")
    assert node.connect("new").call("GET", "k") == b"private"


@pytest.mark.parametrize(
    "command", [("CONFIG", "SET", "requirepass", ""), ("ACL", "SETUSER", "default", "nopass")]
)
def test_explicit_command_opens_the_data(closed, command):
    closed.call(*command)
    assert reply(closed, "GET", "k") == b"private"
    assert not is_recorded(closed)
    closed.credentials = ()
    restart_without_file(closed)
    closed.wait_healthy()
    assert reply(closed, "GET", "k") == b"private"


@pytest.mark.parametrize("remedy", ["password", "users", "flag"])
def test_import_from_a_protected_redis_needs_a_login_at_the_target(new_cluster, node, remedy):
    redis = start_reference(new_cluster(0), REDIS_7)
    redis.call("SET", "k", "private")
    redis.call("CONFIG", "SET", "requirepass", PASSWORD)
    command = ("import", f"redis://:{PASSWORD}@{redis.address}")
    for flags in ([], ["--follow"]):
        assert_names(cli(node, *command, *flags, code=1), "--users", "--without-login")
    assert node.call("DBSIZE") == 0
    if remedy == "flag":
        cli(node, *command, "--without-login")
    else:
        if remedy == "users":
            cli(node, *command, "--users", "--replace")
        else:
            node.call("CONFIG", "SET", "requirepass", PASSWORD)
        cli(node, *LOGIN, *command)
        assert_closed(node)
        node.credentials = [PASSWORD]
    assert node.call("GET", "k") == b"private"


@pytest.mark.parametrize("source", ["server", "backup"])
def test_import_from_a_protected_raftkv_needs_a_login_at_the_target(closed, new_node, source):
    target = new_node()
    origin = save(closed) if source == "backup" else f"redis://:{PASSWORD}@{closed.address}"
    assert "--without-login" in cli(target, "import", origin, code=1)
    assert target.call("DBSIZE") == 0
    cli(target, "import", origin, "--without-login")
    assert target.call("GET", "k") == b"private"


def test_export_needs_a_login_at_the_target(closed, new_cluster):
    redis = start_reference(new_cluster(0), REDIS_7)
    command = (*LOGIN, "export", f"redis://{redis.address}")
    assert "--without-login" in cli(closed, *command, code=1)
    assert redis.call("DBSIZE") == 0
    cli(closed, *command, "--without-login")
    assert redis.pipeline(["GETDEL", "k"], ["CONFIG", "SET", "requirepass", "x"])[0] == b"private"
    cli(closed, *LOGIN, "export", f"redis://:x@{redis.address}")
    assert redis.connect("x").call("GET", "k") == b"private"
