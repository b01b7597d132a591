"""`CONFIG SET notify-keyspace-events` lasts, for a client that sees the cluster as one server."""

import pytest
from client_proxy import Proxy
from faults import Network
from harness import BIN, ReplyError, encode, paused
from keyspace import run

NAME = "notify-keyspace-events"


def setting(server):
    """The read brings the node up to date."""
    return run(server, ["DBSIZE"], ["CONFIG", "GET", NAME])[1][1].decode()


def settings(cluster):
    return [setting(node) for node in cluster.nodes]


def test_events_continue_through_the_proxy_while_every_node_restarts(new_cluster):
    cluster = new_cluster(3).start()
    proxy = Proxy(cluster).start()
    assert run(proxy, ["CONFIG", "SET", NAME, "Egx"], ["CONFIG", "GET", NAME])[1][1] == b"gxE"
    subscriber = proxy.connect()
    subscriber.call("SUBSCRIBE", "__keyevent@0__:expired")
    for node in cluster.nodes:
        node.kill()
        proxy.call("SET", f"spring:session:{node.id}", 1, "PX", 50)
        assert subscriber.read()[2] == b"spring:session:%d" % node.id
        node.start()
        node.wait_healthy()
    assert settings(cluster) == ["gxE"] * 3


def test_setting_outlasts_a_flush_a_snapshot_and_a_restore(new_cluster, tmp_path):
    cluster = new_cluster(3).start()
    first = cluster.nodes[0]
    run(first, ["CONFIG", "SET", NAME, "Egx"], ["SET", "cart", 1], ["FLUSHALL"])
    assert settings(cluster) == ["gxE"] * 3
    cluster.restart_from_snapshots()
    assert settings(cluster) == ["gxE"] * 3
    assert first.call("KEYS", "*") == []
    first.back_up(tmp_path / "backup.rkv")
    restored = new_cluster(1)
    restored.nodes[0].restore(tmp_path / "backup.rkv")
    assert settings(restored.start()) == ["gxE"]


def test_setting_adds_to_each_nodes_own_and_other_settings_stay_local(new_cluster):
    cluster = new_cluster(3, {"client.notify_keyspace_events": "Kl"})
    first, second, _ = cluster.nodes
    cluster.start()
    first.call("CONFIG", "SET", "slowlog-max-len", 7, NAME, "Ex")
    assert settings(cluster) == ["lxKE"] * 3
    lengths = [node.call("CONFIG", "GET", "slowlog-max-len")[1] for node in cluster.nodes]
    assert lengths == [b"7", b"128", b"128"]
    with pytest.raises(ReplyError, match="slowlog-max-len"):
        first.call("CONFIG", "SET", NAME, "KEA", "slowlog-max-len", "many")
    assert settings(cluster) == ["lxKE"] * 3
    second.call("CONFIG", "SET", NAME, "")
    assert settings(cluster) == ["lK"] * 3


def test_events_follow_the_setting_in_log_order_on_a_lagging_node(new_cluster):
    leader, follower, _ = new_cluster(3).start().leader_first()
    subscriber = follower.connect()
    subscriber.call("SUBSCRIBE", "__keyevent@0__:set")
    with paused([follower]):
        for number, events in enumerate(["", "E$", "", "E$"]):
            run(leader, ["CONFIG", "SET", NAME, events], ["SET", f"order:{number}", 1])
    assert [subscriber.read()[2] for _ in range(2)] == [b"order:1", b"order:3"]


def test_setting_needs_only_the_permission_for_config_set(new_node):
    node = new_node()
    for user, rules in {"app": ["+config|set"], "admin": ["+@admin"], "reader": ["+@read"]}.items():
        node.call("ACL", "SETUSER", user, "on", ">password", *rules)
    for user, events in (("app", "xE"), ("admin", "gE")):
        assert node.connect(user, "password").call("CONFIG", "SET", NAME, events) == "OK"
        assert setting(node) == events
    with pytest.raises(ReplyError, match="NOPERM"):
        node.connect("reader", "password").call("CONFIG", "SET", NAME, "")
    assert setting(node) == "gE"


def test_it_is_refused_in_a_transaction(new_cluster):
    cluster = new_cluster(3).start()
    (result,) = cluster.nodes[0].pipeline(["MULTI"], ["CONFIG", "SET", NAME, "KEA"], ["EXEC"])[-1]
    assert "outside a transaction" in str(result)
    assert settings(cluster) == [""] * 3


@pytest.mark.parametrize("role", [0, 1], ids=["leader", "follower"])
def test_it_fails_without_a_quorum(new_cluster, role):
    nodes = new_cluster(3, {"client.request_timeout_ms": 1000}).start().leader_first()
    node = nodes.pop(role)
    with paused(nodes):
        # The first is sent before the node has noticed the outage, and the second afterwards.
        for events in (b"xE", b"gE"):
            with pytest.raises(ReplyError, match="LOADING|INDOUBT"):
                node.call("CONFIG", "SET", NAME, events)
            assert node.call("CONFIG", "GET", NAME) == [NAME.encode(), b""]


def test_watch_from_now_on_reports_no_earlier_write(new_cluster):
    leader, follower, _ = new_cluster(3).start().leader_first()
    watcher = follower.connect()
    watcher.call("PING")
    with paused([follower]):
        leader.pipeline(*(("SET", f"config:{n}", bytes(10_000)) for n in range(1000)))
        watcher.sendall(encode(("SET", "config:own", 1), ("KWATCH", "config:")))
    assert watcher.read() == "OK"
    assert watcher.read() >= leader.call("GETREV", "config:own")[1]


def test_setting_reaches_the_previous_release(new_cluster, old_bin):
    cluster = new_cluster(3, None, old_bin).start()
    first = cluster.nodes[0]
    first.stop()
    first.bin = BIN
    first.start()
    first.wait_healthy()
    first.call("CONFIG", "SET", NAME, "Egx")
    assert settings(cluster) == ["gxE"] * 3


def isolate(network, node, cluster):
    others = [other for other in cluster.nodes if other is not node]
    return network.cut([pair for other in others for pair in ((node, other), (other, node))])


@pytest.mark.parametrize("leads", [True, False], ids=["leader", "follower"])
def test_proxy_stores_the_setting_although_its_node_is_cut_off(new_cluster, leads):
    cluster = new_cluster(3)
    network = Network(cluster)
    proxy = Proxy(cluster.start()).start()
    client = proxy.connect()
    client.call("SET", "cart", 1)
    fields = client.call("INFO", "server").split()
    node = next(it for it in cluster.nodes if b"tcp_port:%d" % it.port in fields)
    others = [other for other in cluster.nodes if other is not node]
    (node if leads else others[0]).lead()
    with isolate(network, node, cluster):
        assert client.call("CONFIG", "SET", NAME, "Egx") == "OK"
        assert [setting(other) for other in others] == ["gxE"] * 2
        proxy.call("CONFIG", "SET", NAME, "KEA")
    node.wait_healthy()
    node.call("SET", "cart", 2)
    assert settings(cluster) == ["AKE"] * 3


def test_setting_that_arrives_late_does_not_undo_a_later_one(new_cluster):
    cluster = new_cluster(3)
    network = Network(cluster)
    leader, follower, _ = cluster.start().leader_first()
    follower.call("SET", "cart", 1)
    with isolate(network, follower, cluster):
        with pytest.raises(ReplyError, match="LOADING|INDOUBT"):
            follower.call("CONFIG", "SET", NAME, "Egx")
        leader.call("CONFIG", "SET", NAME, "KEA")
    follower.wait_healthy()
    follower.call("SET", "cart", 2)
    assert settings(cluster) == ["AKE"] * 3


def test_each_node_replaces_what_another_has_just_set(new_cluster):
    cluster = new_cluster(3).start()
    clients = [node.connect() for node in cluster.nodes]
    for number in range(30):
        for place, events in enumerate(["gE", "xE", "lK"]):
            clients[(number + place) % 3].call("CONFIG", "SET", NAME, events)
        assert settings(cluster) == ["lK"] * 3
