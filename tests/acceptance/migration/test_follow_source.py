"""A live import does not harm its source, and works with the ways in which one is set up."""

import re

import pytest
from harness import HOST, KIB, MIB, TIMEOUT_S, wait_for
from keyspace import FUTURE_MS, run
from reference import REDIS_7, REDIS_8, VALKEY
from security import CA, CLIENT, issue, key_of
from transfer import SAFE_TTL_MS, assert_equal

pytest_plugins = ["migration"]
slow = pytest.mark.slow
SERVERS = [REDIS_7, pytest.param(REDIS_8, marks=slow), pytest.param(VALKEY, marks=slow)]
ALL_SLOW = [pytest.param(it, marks=slow) for it in (REDIS_7, REDIS_8, VALKEY)]


@pytest.mark.parametrize("server", SERVERS)
def test_is_no_copy_for_wait_and_no_target_for_failover(new_migration, node, server):
    migration = new_migration(node, server)
    source = migration.source
    migration.follow()
    # The first attempt is at offset 0.
    for _ in range(2):
        source.call("FAILOVER", "TIMEOUT", 300)
        wait_for("the timeout", lambda: source.info()["master_failover_state"] == "no-failover")
        assert run(source, ["INCR", "counter"], ["WAIT", 1, 300])[1] == 0
    assert "reconnecting" not in migration.tool.output


@pytest.mark.parametrize("server", ALL_SLOW)
def test_continues_through_a_planned_failover(new_migration, node, server):
    migration = new_migration(node, server)
    migration.follow()
    old, new = migration.source, migration.start_replica()
    migration.catch_up()
    copies = old.info()["sync_full"]
    old.call("FAILOVER")
    wait_for("the new primary", lambda: new.call("ROLE")[0] == b"master")
    migration.source = new
    migration.catch_up()
    # The URL still names the old primary, which is a replica now.
    migration.finish("--from-replica")
    assert old.info()["sync_full"] == copies


@pytest.mark.parametrize("server", ALL_SLOW)
def test_does_not_delay_a_shutdown(new_migration, node, server):
    migration = new_migration(node, server, "--shutdown-timeout", "3600")
    migration.follow()
    migration.source.fill(100)
    migration.source.process.terminate()
    assert migration.source.process.wait(TIMEOUT_S) == 0
    assert node.call("DBSIZE") == 100


def fail_to_save(migration):
    """The snapshot cannot be renamed to a directory."""
    migration.source.call("CONFIG", "SET", "repl-diskless-sync", "no")
    path = migration.owner.root / "dump.rdb"
    path.mkdir()
    migration.start()
    return "cannot save a snapshot", lambda: None, path.rmdir


def overflow_the_buffer(migration):
    def configure(limit, delay_us):
        settings = ["client-output-buffer-limit", f"replica {limit} 0 0"]
        migration.source.call("CONFIG", "SET", *settings, "rdb-key-save-delay", delay_us)

    configure(64 * KIB, 100_000)
    migration.start()
    return (
        "client-output-buffer-limit",
        lambda: migration.source.call("SET", "large", b"v" * (MIB // 4)),
        lambda: configure(0, 0),
    )


@slow
@pytest.mark.parametrize("fault", [fail_to_save, overflow_the_buffer])
def test_backs_off_from_a_failing_full_copy(new_migration, node, fault):
    migration = new_migration(node, REDIS_7, "--repl-backlog-size", "16kb")
    migration.source.fill(100)
    cause, provoke, repair = fault(migration)

    def has_failed_three_times():
        provoke()
        assert migration.source.info()["sync_full"] <= 3
        return migration.tool.output.count(cause) == 3

    migration.tool.wait_until("three failures", has_failed_three_times)
    assert re.findall(r"reconnecting in (\S+) s", migration.tool.output) == ["0.5", "2", "8"]
    repair()
    migration.tool.expect("caught up")
    migration.finish()


@slow
def test_reports_each_new_cause_of_a_lost_connection(migration):
    migration.follow()
    source = migration.source
    run(source, ["CONFIG", "SET", "requirepass", "new"], ["CLIENT", "KILL", "TYPE", "replica"])
    migration.tool.expect("NOAUTH")
    source.connect("new").call("CONFIG", "SET", "requirepass", "")
    migration.catch_up()
    migration.finish()


@slow
def test_needs_only_the_documented_permissions(migration, node):
    source = migration.source
    source.call("SET", "key", 1)
    source.call("ACL", "SETUSER", "copy", "on", ">p", "+psync", "+replconf", "+info")
    node.call("ACL", "SETUSER", "default", "-info", "-dbsize", "-mirror|result", "-mirror|protect")
    migration.url = f"redis://copy:p@{source.address}"
    migration.follow("--replace")
    assert "+mirror" in migration.command("--finish", code=1)
    migration.finish_without_result()
    assert node.call("INCR", "key") == 2


@slow
def test_keeps_a_key_whose_ttl_is_renewed_during_the_full_copy(new_migration, node):
    # The snapshot takes longer than the first TTL.
    delay_us = SAFE_TTL_MS * 1000 // 100
    migration = new_migration(node, REDIS_7, "--rdb-key-save-delay", str(delay_us))
    migration.source.fill(105)
    migration.source.call("SET", "renewed", 1, "PX", SAFE_TTL_MS)
    migration.start().wait_until("the fork", lambda: migration.source.info()["total_forks"])
    assert migration.source.call("PEXPIREAT", "renewed", FUTURE_MS) == 1
    migration.tool.expect("caught up")
    migration.finish()


@slow
def test_does_not_forward_the_messages_of_sentinels(migration, node):
    migration.follow()
    subscriber = node.connect()
    subscriber.call("PSUBSCRIBE", "*")
    migration.source.call("PUBLISH", "__sentinel__:hello", "from the source")
    migration.catch_up()
    node.call("PUBLISH", "channel", "first")
    assert subscriber.read()[-1] == b"first"


def test_missing_tmpdir_is_named_before_the_source_forks(migration, monkeypatch, tmp_path):
    monkeypatch.setenv("TMPDIR", str(tmp_path / "missing"))
    expected = f"cannot create a temporary file in TMPDIR ({tmp_path}/missing): no such directory"
    assert expected in migration.command("--follow", code=1)
    assert migration.source.info()["sync_full"] == 0


@pytest.mark.parametrize("diskless", ["yes", pytest.param("no", marks=slow)])
def test_copies_field_ttls_of_valkey(new_migration, node, diskless):
    migration = new_migration(node, VALKEY, "--repl-diskless-sync", diskless)
    run(migration.source, ["HSET", "h", "f", 1], ["HPEXPIREAT", "h", FUTURE_MS, "FIELDS", 1, "f"])
    migration.follow()
    assert_equal(migration.source, node)


@slow
def test_source_that_requires_a_client_certificate(new_cluster, new_migration, node, tmp_path):
    ca = issue(tmp_path / "ca.pem", None, CA)
    server, client = (
        issue(tmp_path / "server.pem", ca),
        issue(tmp_path / "client.pem", ca, CLIENT),
    )
    port = new_cluster(0).reserve_port()
    options = f"--tls-port {port} --tls-ca-cert-file {ca} --tls-cert-file {server} --tls-key-file"
    migration = new_migration(node, REDIS_7, *options.split(), str(key_of(server)))
    migration.source.fill(100)
    migration.url = f"rediss://{HOST}:{port}"
    flags = ["--redis-cacert", ca, "--redis-cert", client, "--redis-key", key_of(client)]
    for mode in ([], ["--follow"]):
        assert "--redis-cert" in migration.command(*mode, *flags[:2], code=1)
    assert "missing.key" in migration.command(*flags[:-1], "missing.key", code=1)
    assert "requires a login" in migration.command(*flags, code=1)
    assert "copied: 100" in migration.command("--without-login", *flags)
    migration.follow("--replace", "--without-login", *flags)
    migration.catch_up()
    assert "verified: 101" in migration.command("--verify", *flags)
    migration.finish(*flags)
