"""Proxies and rkv-cli follow one history: forward to a successor, and never silently back."""

import shutil
from subprocess import PIPE, STDOUT, Popen

import pytest
from client_proxy import Links, Proxy
from harness import (
    BIN,
    DEFAULT_ELECTIONS,
    TIMEOUT_S,
    ReplyError,
    paused,
    wait_for,
    wait_for_log,
)
from lineages import (
    FENCED,
    Regions,
    assert_never_serves,
    copy_directory,
    join,
    stale_read,
    take_over,
    wait_refusing,
)
from verdicts import cli

pytestmark = pytest.mark.slow

# These tests wait for the timeout, and retry the commands that must succeed.
TIMEOUT = ("--timeout", "1s")


@pytest.fixture
def regions(new_cluster):
    return Regions(new_cluster, 1)


def wait_for_region(proxy, region):
    """The first value that the proxy returns must be this one."""
    assert wait_for("a read", lambda: proxy.call("GET", "region")) == region


def assert_has_no_node(proxy):
    wait_for("the proxy to be unready", lambda: proxy.get("/readyz").status_code == 503)
    assert isinstance(stale_read(proxy, "region"), ReplyError)
    assert isinstance(proxy.pipeline(["GET", "region"])[0], ReplyError)


def test_proxy_prefers_the_successor_to_a_cluster_that_has_not_met_it(regions):
    (voter,), learner = regions.home, regions.learner
    running, asleep = (Proxy(regions.cluster, *TIMEOUT).start() for _ in range(2))
    with regions.partition():
        with paused([asleep]):
            regions.lose_home()
            wait_for_region(running, b"away")
            regions.start_home()
            voter.wait_healthy()
        # This proxy has never seen the old cluster fail.
        wait_for("the proxy to move", lambda: asleep.call("GET", "region") == b"away")
        for seeds in [voter, learner], [learner, voter]:
            late = Proxy(regions.cluster, *TIMEOUT, seeds=seeds).start()
            wait_for_region(late, b"away")
            late.kill()

        learner.kill()
        assert_has_no_node(running)
        assert voter.call("GET", "region") == b"home"
        learner.start()
        wait_for_region(running, b"away")


def rehearse(production, new_cluster, takes_over):
    """Restore production's backup on another machine, and return that node."""
    (node,) = new_cluster(1, DEFAULT_ELECTIONS).nodes
    production.nodes[0].call("SET", "region", "production")
    production.nodes[0].back_up(production.root / "backup.rkv")
    node.restore(production.root / "backup.rkv")
    node.start()
    node.wait_healthy()
    if takes_over:
        take_over(node)
    node.call("SET", "region", "rehearsal")
    return node


@pytest.mark.parametrize("takes_over", [False, True])
def test_proxy_never_prefers_a_rehearsal_to_production(new_cluster, takes_over):
    production = new_cluster(3).start()
    rehearsal = rehearse(production, new_cluster, takes_over)
    proxy = Proxy(production, *TIMEOUT, seeds=[rehearsal, *production.nodes]).start()
    wait_for_region(proxy, b"production")
    production.kill()
    for _ in range(3):
        assert isinstance(proxy.pipeline(["GET", "region"])[0], ReplyError)
    assert "restart the proxy" in proxy.log.read_text()
    production.start()
    wait_for_region(proxy, b"production")


@pytest.mark.parametrize("takes_over", [False, True])
def test_new_proxy_and_running_client_wait_for_production(new_cluster, cleanup, takes_over):
    production = new_cluster(3).start()
    rehearsal = rehearse(production, new_cluster, takes_over)
    endpoints = ",".join(it.address for it in [*production.nodes, rehearsal])
    command = [BIN / "rkv-cli", "-c", endpoints, "--timeout", "2"]
    client = cleanup.enter_context(Popen(command, stdin=PIPE, stdout=PIPE, stderr=STDOUT, bufsize=0))
    cleanup.callback(client.kill)
    client.stdin.write(b"GET region\n")
    assert b"production" in client.stdout.readline()

    production.kill()
    proxy = Proxy(production, *TIMEOUT, seeds=[rehearsal, *production.nodes]).start(wait=False)
    assert b"another cluster" in client.communicate(b"SET region client\n", timeout=TIMEOUT_S)[0]
    assert_has_no_node(proxy)
    assert rehearsal.call("GET", "region") == b"rehearsal"
    production.start()
    wait_for_region(proxy, b"production")


def test_new_proxy_follows_the_takeover_of_a_restored_cluster(regions):
    (voter,), learner = regions.home, regions.learner
    voter.back_up(regions.cluster.root / "backup.rkv")
    regions.cluster.kill()
    shutil.rmtree(voter.data)
    voter.restore(regions.cluster.root / "backup.rkv")
    voter.start()
    voter.wait_healthy()
    join(learner, voter, "LEARNER")
    regions.lose_home()
    wait_for_region(Proxy(regions.cluster, *TIMEOUT).start(), b"away")


def test_proxy_follows_a_restore_at_the_addresses_of_the_voters(regions):
    (voter,), proxy = regions.home, Proxy(regions.cluster, *TIMEOUT).start()
    wait_for_region(proxy, b"home")
    voter.back_up(regions.cluster.root / "backup.rkv")
    # The learner's address stays silent, and is half of those that the proxy knows.
    regions.cluster.kill()
    shutil.rmtree(voter.data)
    voter.restore(regions.cluster.root / "backup.rkv")
    voter.start()
    wait_for_region(proxy, b"home")


def test_proxy_returns_only_to_a_cluster_that_was_unfenced(regions):
    (voter,), learner = regions.home, regions.learner
    running = Proxy(regions.cluster, *TIMEOUT).start()
    old, _ = regions.lose_home()
    wait_for_region(running, b"away")
    regions.start_home()
    assert_never_serves([voter], FENCED)

    # A proxy that starts while the successor reboots has seen only the fenced cluster.
    learner.kill()
    restarted = Proxy(regions.cluster, *TIMEOUT).start(wait=False)
    for proxy in running, restarted:
        assert_has_no_node(proxy)
    learner.start()
    for proxy in running, restarted:
        wait_for_region(proxy, b"away")

    learner.kill()
    voter.call("RAFT", "UNFENCE", old)
    for proxy in running, restarted:
        wait_for_region(proxy, b"home")


def test_cli_returns_only_to_a_cluster_that_was_unfenced(regions, cleanup):
    (voter,), learner = regions.home, regions.learner
    endpoints = f"{learner.address},{voter.address}"

    def read_region():
        client.stdin.write(b"GET region\n")
        # Other lines are warnings.
        while b"warning" in (line := client.stdout.readline()).lower():
            pass
        return line

    with regions.partition():
        old, _ = regions.lose_home()
        command = [BIN / "rkv-cli", "-c", endpoints, "--timeout", "2"]
        client = cleanup.enter_context(
            Popen(command, stdin=PIPE, stdout=PIPE, stderr=STDOUT, bufsize=0)
        )
        cleanup.callback(client.kill)
        assert b"away" in read_region()
        regions.start_home()
        voter.wait_healthy()
        learner.kill()
        assert b"home" not in read_region()
    learner.start()
    wait_refusing([voter], FENCED)
    assert cli("-c", f"{voter.address},{learner.address}", "GET", "region").stdout == "away\n"
    learner.kill()
    voter.call("RAFT", "UNFENCE", old)
    voter.wait_healthy()
    assert b"home" in client.communicate(b"GET region\n", timeout=TIMEOUT_S)[0]


@pytest.mark.parametrize("later_writes", [0, 100], ids=["behind", "overtaken"])
def test_reverted_disks_close_the_connections_with_state(new_cluster, later_writes):
    """In the second case, the new history is the longer one when the proxy next sees a node."""
    cluster = new_cluster(3)
    links = Links(cluster)
    node = cluster.start().nodes[0]
    node.call("SET", "n", 0)
    with paused(cluster.nodes):
        for it in cluster.nodes:
            copy_directory(it.data, it.data.with_suffix(".snapshot"))
    proxy = Proxy(cluster).start()
    plain, subscriber, watcher = (proxy.connect() for _ in range(3))
    subscriber.call("SUBSCRIBE", "news")
    watcher.call("KWATCH", "n")
    for number in range(1, 21):
        assert plain.pipeline(["INCR", "n"], ["PUBLISH", "news", number])[0] == number
        assert subscriber.read() == [b"message", b"news", b"%d" % number]
        while watcher.read()[2] != b"set":
            pass
    # The proxy learns the cluster's newest entry from its probes.
    links.wait_until_history_is_kept()

    with paused([proxy]):
        cluster.kill()
        for it in cluster.nodes:
            copy_directory(it.data.with_suffix(".snapshot"), it.data)
        cluster.start()
        for number in range(later_writes):
            node.call("SET", "n", number)
        node.pipeline(["SET", "n", 1000], ["PUBLISH", "news", "after the revert"])
    for client in watcher, subscriber:
        with pytest.raises(ConnectionError):
            # The first node may have sent one report before it was killed.
            for _ in range(2):
                assert client.read()[2] == b"progress"
    wait_for_log(proxy.log, "has lost committed writes")
    assert wait_for("a read", lambda: plain.call("GET", "n")) == b"1000"
    assert plain.call("INCR", "n") == 1001
    subscriber = proxy.connect()
    subscriber.call("SUBSCRIBE", "news")
    node.call("PUBLISH", "news", "again")
    assert subscriber.read() == [b"message", b"news", b"again"]
