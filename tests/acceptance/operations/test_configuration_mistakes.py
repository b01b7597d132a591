"""A node never guesses its configuration, and its defaults are the recommended ones."""

import re
import subprocess
import tomllib

import pytest
from faults import lost_quorum
from harness import BIN, TIMEOUT_S, ReplyError, wait_for
from hosts import Lan, assert_names
from lineages import error_of, raftkvd
from security import reload, run

MEMBER = 'id = 1\n[[cluster.node]]\nid = 1\npeer = "{peer}"\nclient = "{client}"\nhttp = "{http}"\n'
PORTS = {"peer": 7201, "client": 7101, "http": 7301}
# Each of these settings has lost one value, and still accepts the other.
REMOVED = {"client.cluster_view": False, "client.unavailable_error": "clusterdown"}
REMAINING = {"client.cluster_view": True, "client.unavailable_error": "loading"}
WAS_REMOVED = "was removed in 0.9.0"


@pytest.fixture
def stock(cleanup, tmp_path):
    """A stopped node on a host of its own, where the default ports are free."""
    (node,) = cleanup.enter_context(Lan(tmp_path / "lan")).add_nodes(1)
    return node


def write(node, text, name="node.toml"):
    path = node.lan.root / name
    path.parent.mkdir(exist_ok=True)
    path.write_text(text)
    return path


def variable_of(key):
    return "RAFTKV_" + key.upper().replace(".", "_")


def serve(node, *arguments, directory=None):
    node.launch(*arguments, directory=directory)
    node.local.wait_healthy()
    return node.local


def refusal(node, *arguments, directory=None):
    node.log.write_text("")
    node.launch(*arguments, directory=directory)
    wait_for("the exit", lambda: node.process.poll() is not None or node.local.call("PING"))
    assert node.process.poll() == 2, node.log.read_text()
    return node.log.read_text()


def directories(node, *names):
    paths = [node.lan.root / name for name in names]
    for path in paths:
        path.mkdir()
    return paths


@pytest.mark.parametrize("text", ["", "\n \n", "# id = 1\n", "\ufeff"])
def test_empty_file_is_refused_at_start(stock, text):
    config = write(stock, text)
    assert_names(refusal(stock, "-c", config), "node.toml", "empty")
    assert stock.tool("check", "-c", config)[0] == 2
    assert not (stock.lan.root / "raftkv-data").exists()


def test_null_device_and_pipe_are_accepted(stock):
    assert serve(stock, "-c", "/dev/null").call("SET", "k", "v") == "OK"
    stock.kill()
    with stock.host:
        output = run(BIN / "raftkvd", "check", "-c", "/dev/stdin", stdin="log.level = 'warn'\n")
    assert 'log.level = "warn"' in output


@pytest.mark.parametrize("line", ['data_dir = "raftkv-data"', 'log.level = "info"'])
def test_relative_data_dir_yields_no_second_store(stock, line):
    config = write(stock, line, "etc/node.toml")
    first, second = directories(stock, "first", "second")
    serve(stock, "-c", config, directory=first).call("SET", "k", "v")
    stock.stop()
    error = refusal(stock, "-c", config, directory=second)
    assert_names(error, "data_dir", str(first / "raftkv-data"))
    assert not list(second.iterdir())
    assert serve(stock, "-c", config, directory=first).call("GET", "k") == b"v"
    stock.stop()
    # A moved store is no new store, and a flag is no guess.
    (first / "raftkv-data").rename(second / "raftkv-data")
    assert serve(stock, "-c", config, directory=second).call("GET", "k") == b"v"
    stock.stop()
    assert serve(stock, "-c", config, "--data-dir", "other", directory=first).call("DBSIZE") == 0


def test_store_beside_the_file_is_found_without_a_note(stock, bootstrapped_data):
    config = write(stock, 'data_dir = "data"', "etc/node.toml")
    subprocess.check_call(["cp", "-a", "--sparse=always", bootstrapped_data, config.parent / "data"])
    assert_names(refusal(stock, "-c", config), "data_dir", str(config.parent / "data"))
    assert not (stock.lan.root / "data").exists()


def test_file_on_a_read_only_mount_needs_an_existing_data_dir(stock, cleanup):
    config = write(stock, 'data_dir = "data"', "etc/node.toml")
    if subprocess.call(["mount", "--bind", "-o", "ro", config.parent, config.parent]) != 0:
        pytest.skip("needs the privilege to mount a directory")
    stock.lan.callback(subprocess.check_call, ["umount", "--lazy", config.parent])
    assert "data_dir" in refusal(stock, "-c", config)
    directories(stock, "data")
    assert serve(stock, "-c", config).call("SET", "k", "v") == "OK"


@pytest.mark.parametrize(
    ("variable", "value", "named"),
    [
        ("RAFTKV_AUTH_PASWORD_FILE", "password", "RAFTKV_AUTH_PASWORD_FILE"),
        ("RAFTKV_AUTH_PASSWORD", "s3cret", "RAFTKV_AUTH_PASSWORD"),
        ("RAFTKV_TLS_CERT", "node.pem", "RAFTKV_TLS_CERT"),
        ("RAFTKV_LIMITS_MAXMEMORY", "1gb", "RAFTKV_LIMITS_MAXMEMORY"),
        ("RAFTKV_AUTH_PROTECTED_MODE", "flase", "protected_mode"),
        ("RAFTKV_LIMITS_MAX_MEMORY", "1", "max_memory"),
        ("RAFTKV_LIMITS_MAX_MEMORY", "65535", "max_memory"),
    ],
)
def test_value_that_cannot_be_meant_is_an_error(stock, variable, value, named):
    stock.env = {variable: value}
    error = refusal(stock)
    assert named.lower() in error.lower()
    assert "s3cret" not in error
    assert stock.tool("check")[0] == 2


@pytest.mark.parametrize("source", ["file", "variable", "flag"])
@pytest.mark.parametrize("key", REMOVED)
def test_removed_value_is_refused_at_start(new_cluster, key, source):
    (node,) = new_cluster(1).nodes
    text = str(REMOVED[key]).lower()
    node.settings = {key: REMOVED[key]} if source == "file" else {}
    node.env = {variable_of(key): text} if source == "variable" else {}
    flags = ["--set", f"{key}={text}"] if source == "flag" else []
    check = [BIN / "raftkvd", "check", "-c", node.write_config(), *flags]
    named = variable_of(key) if source == "variable" else key
    assert_names(run("env", *map("=".join, node.env.items()), *check, code=2), named, WAS_REMOVED)
    node.start(*flags)
    assert node.process.wait(TIMEOUT_S) == 2
    assert_names(node.log.read_text(), named, WAS_REMOVED)
    assert not node.data.exists()


@pytest.mark.parametrize("key", REMOVED)
def test_removed_value_is_refused_by_a_reload(node, key):
    node.settings |= {key: REMOVED[key], "limits.max_clients": 77}
    node.write_config()
    assert_names(error_of(node, "CONFIG", "RELOAD"), key, WAS_REMOVED)
    assert node.call("CONFIG", "GET", "maxclients")[1] != b"77"
    reload(node, {key: REMAINING[key]})
    assert node.call("CONFIG", "GET", "maxclients")[1] == b"77"


@pytest.mark.parametrize("source", ["file", "variable"])
def test_remaining_values_of_the_removed_settings_are_accepted(node, source):
    node.stop()
    if source == "file":
        node.settings |= REMAINING
    else:
        node.env = {variable_of(key): str(value).lower() for key, value in REMAINING.items()}
    raftkvd(node, "check")
    node.start()
    node.wait_healthy()
    reload(node)


def test_usable_values_and_variables_of_the_client_are_accepted(stock):
    stock.env = {"RAFTKV_LIMITS_MAX_MEMORY": "0", "RAFTKV_ENDPOINTS": "127.0.0.1:7101"}
    assert stock.tool("check")[0] == 0
    stock.env["RAFTKV_LIMITS_MAX_MEMORY"] = "65536"
    assert serve(stock).call("SET", "k", "v") == "OK"


@pytest.mark.parametrize("key", PORTS)
@pytest.mark.parametrize("section", ["cluster.node", "listen"])
def test_address_hint_has_the_port_of_its_key(stock, section, key):
    def check(address):
        addresses = {name: f"127.0.0.1:{port}" for name, port in PORTS.items()}
        if section == "listen":
            text = MEMBER.format(**addresses) + f'[listen]\n{key} = "{address}"\n'
        else:
            text = MEMBER.format(**addresses | {key: address})
        return stock.tool("check", "-c", write(stock, text))

    code, error = check("127.0.0.1")
    (port,) = set(re.findall(r':(\d+)"', error))
    assert (code, int(port)) == (2, PORTS[key])
    assert check(f"127.0.0.1:{port}")[0] == 0


def test_file_with_only_listen_advertises_those_ports(stock):
    stock.port, stock.http_port = 8101, 8301
    ports = {key: port + 1000 for key, port in PORTS.items()}
    lines = (f'{key} = "127.0.0.1:{port}"\n' for key, port in ports.items())
    config = write(stock, "[listen]\n" + "".join(lines))
    node = serve(stock, "-c", config)
    members = node.call("RAFT", "NODES").decode() + node.http("/cluster/info").text
    assert set(map(int, re.findall(r"127\.0\.0\.1:([78][123]01)\b", members))) == {*ports.values()}
    assert stock.tool("-p", 8101, "--timeout", 20, "status", program="rkv-cli")[0] == 0


def test_hand_written_cluster_behaves_like_one_server(new_cluster):
    cluster = new_cluster(3).start()
    leader, follower, other = cluster.leader_first()
    assert {node.call("ROLE")[0] for node in cluster.nodes} == {b"master"}
    leader.call("ACL", "SETUSER", "app", "on", ">app", "&*", "+@all")
    subscribers = [node.connect("app", "app") for node in cluster.nodes]
    for subscriber in subscribers:
        subscriber.call("SUBSCRIBE", "news")
    wait_for("all subscribers to count", lambda: follower.call("PUBLISH", "news", "x") == 3)
    assert other.call("CLIENT", "KILL", "USER", "app") == 3
    with lost_quorum(cluster, follower), pytest.raises(ReplyError, match=r"^LOADING"):
        follower.call("GET", "k")


def test_followers_report_their_role_to_cluster_clients(stock):
    code, output = stock.tool("check", "--set", "client.redirect=moved")
    assert (code, "client.always_primary = false" in output) == (0, True), output


def test_init_overrides_no_default_of_the_client_section(tmp_path):
    run(BIN / "raftkvd", "init", "--dir", tmp_path, "127.0.0.1")
    client = tomllib.loads((tmp_path / "node1.toml").read_text()).get("client", {})
    assert not {"always_primary", "cluster_view", "unavailable_error"} & set(client)


def test_member_in_single_brackets_gets_the_remedy(tmp_path):
    path = tmp_path / "node.toml"
    path.write_text('id = 1\n[cluster.node]\nid = 1\npeer = "a:1"\nclient = "a:2"\n')
    assert "write [[cluster.node]]" in run(BIN / "raftkvd", "check", "-c", path, code=2)
