"""What operators type: flags, environment variables, units and client shorthands."""

import os
import re
import socket
import subprocess

import pytest
from demos import use_test_defaults
from harness import BIN, HOST, TIMEOUT_S, Cluster, Node, wait_for, wait_for_log
from transfer import Background


@pytest.fixture(autouse=True)
def isolated(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))


@pytest.fixture(scope="module", autouse=True)
def _trusted_network():
    """These tests name other hosts, and are not about their secrets."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("RAFTKV_AUTH_PROTECTED_MODE", "false")
        yield


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("operator") / "cluster", 3) as cluster:
        yield cluster.start().nodes[0]


def environment(variables):
    return os.environ | {f"RAFTKV_{name}": str(value) for name, value in variables.items()}


def run(program, *arguments, code=0, stdin="", **variables):
    done = subprocess.run(
        [BIN / program, *map(str, arguments)],
        env=environment(variables),
        input=stdin,
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )
    assert done.returncode == code, done.stdout + done.stderr
    return done


def cli(node, *arguments, **options):
    return run("rkv-cli", "-c", node.address, *arguments, **options)


def check(text, *arguments, **options):
    done = run("raftkvd", "check", "-c", "/dev/stdin", *arguments, stdin=text, **options)
    return done.stdout + done.stderr


def members(cluster):
    return [f"{node.peer_address}:{node.port}:{node.http_port}" for node in cluster.nodes]


def start(cluster, node, *arguments, prefix=(), **variables):
    """Start without the harness's configuration file."""
    with node.log.open("ab") as log:
        command = [*prefix, BIN / "raftkvd", *arguments]
        node.process = subprocess.Popen(command, env=environment(variables), stderr=log)
    cluster.enter_context(node.process)
    cluster.callback(node.process.kill)


def test_cluster_starts_from_flags_environment_and_init(new_cluster, monkeypatch):
    use_test_defaults(monkeypatch)
    cluster = new_cluster(3)
    first, second, third = cluster.nodes
    listed = ", ".join(members(cluster))
    run("raftkvd", "init", *members(cluster), "--data-dir", cluster.root)
    start(cluster, first, "--id", "1", "--members", listed, "--data-dir", first.data)
    start(cluster, second, ID=2, MEMBERS=listed, DATA_DIR=second.data)
    start(cluster, third, CONFIG="node3.toml")
    cluster.wait_ready()
    assert first.voters() == {1, 2, 3}
    run("raftkvd", "health", CONFIG="node3.toml")


def test_flags_override_the_environment_which_overrides_the_file():
    text = "id = 1\nlimits.max_clients = 11"
    variables = {"MEMBERS": "a,b,c", "ID": 2, "LIMITS_MAX_CLIENTS": 22}
    outputs = [
        check(text, MEMBERS="a,b,c"),
        check(text, **variables),
        check(text, "--id", 3, "--set", "limits.max_clients=33", **variables),
    ]
    for number, output in enumerate(outputs, 1):
        assert f"node {number} of 3" in output
        assert f"limits.max_clients = {11 * number}\n" in output


def test_every_printed_setting_has_a_variable():
    defaults = check("", LOG_FILE="stdout")
    pairs = (line.strip().split(" = ") for line in defaults.split("settings\n")[1].splitlines())
    variables = {key.replace(".", "_").upper(): value.strip('"') for key, value in pairs}
    assert len(variables) > 30
    assert check("", **variables) == defaults


def test_errors_name_their_source():
    assert "RAFTKV_LIMITS_MAX_MEMORY" in check("", LIMITS_MAX_MEMORY="lots", code=2)
    assert "RAFTKV_MEMBERS" in check("", MEMBERS="a:7201", code=2)
    assert "no such setting" in check("", "--set", "log.levl=info", code=2)
    assert "RAFTKV_LOG_LEVL is not a setting" in check("", LOG_LEVL="info", code=2)
    assert "warning" not in check("", CLIENT_SERVICE_HOST="a", CERT="c")
    assert "set RAFTKV_AUTH_PASSWORD_FILE" in check("", PASSWORD_FILE="b")


def test_hostname_selects_the_member():
    assert "node 7 of 3" in check("", MEMBERS="5=a.test,7=b.test,9=c.test", HOSTNAME="b")


def test_discovery_lists_initial_members_and_later_ordinals_join():
    discovery = {"DISCOVERY_DNS": "kv.test", "DISCOVERY_SIZE": 5}
    initial = check("", HOSTNAME="my-kv-1", **discovery)
    assert "node 2 of 5" in initial
    assert "peer my-kv-4.kv.test:7201" in initial
    later = " ".join(check("", HOSTNAME="my-kv-5", **discovery).split())
    assert later.startswith("node 6 ")
    assert "join my-kv-0.kv.test:7201" in later
    assert "hostname" in check("", HOSTNAME="laptop", code=2, **discovery)
    assert "combined" in check("", HOSTNAME="kv-0", MEMBERS="a,b,c", code=2, **discovery)


@pytest.mark.parametrize("flags", [[], ["--secure"]])
def test_init_writes_commented_files_and_never_overwrites(tmp_path, flags):
    run("raftkvd", "init", "a,", "b,c", "--dir", "out", *flags)
    assert "already exists" in run("raftkvd", "init", "d", "--dir", "out", code=2).stderr
    assert (tmp_path / "out/node1.toml").read_text().startswith("#")
    assert "node 1 of 3" in run("raftkvd", "check", "-c", "out/node1.toml").stdout


@pytest.mark.parametrize(
    ("key", "typed", "effective"),
    [
        ("limits.max_memory", "512mb", "= 536870912"),
        ("limits.max_memory", "1.5 GiB", "= 1610612736"),
        ("limits.max_memory", "512Mi", "= 536870912"),
        ("client.request_timeout_ms", "5s", "request_timeout_ms = 5000"),
        ("log.level", "WARN", 'level = "warn"'),
        ("listen.client", ":7101", "0.0.0.0:7101"),
        ("cluster.name", "2024", 'name = "2024"'),
        ("data_dir", "~/data", "/home/data"),
    ],
)
def test_usual_spellings_work_in_every_source(key, typed, effective):
    assert effective in check(f'{key} = "{typed}"')
    assert effective in check("", "--set", f"{key}={typed}")
    assert effective in check("", **{key.replace(".", "_").upper(): typed})


@pytest.mark.parametrize("typed", ["500,1000", "[500, 1000]", "500ms, 1s"])
def test_list_in_a_variable(typed):
    assert "= [500, 1000]" in check("", RAFT_ELECTION_TIMEOUT_MS=typed)


def test_existing_directory_named_tilde_stays_in_use(tmp_path):
    (tmp_path / "~/data").mkdir(parents=True)
    assert " ~/data\n" in check('data_dir = "~/data"')


def test_home_and_stdout_are_not_file_names(new_cluster, tmp_path, capfd):
    cluster = new_cluster(1, {"data_dir": "~/data", "log.file": "stdout"})
    (node,) = cluster.nodes
    start(cluster, node, "-c", node.write_config())
    wait_for("a reply", lambda: node.call("PING"))
    wait_for("a log line on stdout", lambda: capfd.readouterr().out)
    assert (tmp_path / "home/data").is_dir()
    assert not {"~", "stdout"} & set(os.listdir())


def test_first_start_names_the_missing_member(new_cluster):
    first, second, third = new_cluster(3).nodes
    first.start()
    second.start()
    cause = f"waiting for node 3 at {third.peer_address}"
    wait_for("the cause in the log", lambda: cause in first.log.read_text())
    assert cause in run("raftkvd", "health", "-c", first.write_config(), code=1).stderr


@pytest.mark.parametrize("is_abstract", [False, pytest.param(True, marks=pytest.mark.linux)])
def test_systemd_is_notified_without_a_quorum(new_cluster, is_abstract):
    node = new_cluster(3).nodes[0]
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.settimeout(TIMEOUT_S)
        name = f"raftkv-test-{node.port}"
        systemd.bind(f"\0{name}" if is_abstract else name)
        node.env["NOTIFY_SOCKET"] = f"@{name}" if is_abstract else f"/proc/self/cwd/{name}"
        node.start()
        assert b"READY=1" in systemd.recv(1024)
    assert node.call("PING") == "PONG"


@pytest.mark.parametrize(("name", "warns"), [("", False), ("/proc/self/cwd/missing", True)])
def test_node_starts_without_its_notify_socket(new_cluster, name, warns):
    (node,) = new_cluster(1).nodes
    node.env["NOTIFY_SOCKET"] = name
    node.start()
    wait_for("a reply", lambda: node.call("PING"))
    node.stop()
    assert ("cannot notify systemd" in node.log.read_text()) == warns


@pytest.mark.parametrize("text", ["", " \n\n", "\ufeff", "# id = 1\n"])
def test_empty_configuration_file_is_refused(tmp_path, text):
    (tmp_path / "node.toml").write_text(text)
    stderr = run("raftkvd", "check", "-c", "node.toml", code=2).stderr
    assert "node.toml: the file is empty" in stderr


@pytest.mark.parametrize("key", ["auth.password_file", "auth.recovery_password_file"])
@pytest.mark.parametrize(
    ("text", "warns"),
    [
        *((text, True) for text in ["s3cret ", "s3cret \n", "s3cret\t\r\n", " s3cret", "s3cret\nb"]),
        *((text, False) for text in ["s3cret", "s3cret\r\n\n", "\ufeffs3cret\n", "s3cret word\n"]),
    ],
)
def test_stray_whitespace_in_a_password_gets_a_warning(tmp_path, key, text, warns):
    (tmp_path / "secret").write_bytes(text.encode())
    output = check("", "--set", f"{key}={tmp_path / 'secret'}")
    assert (f"warning: {key}: " in output) == warns
    assert "s3cret" not in output


def test_own_name_may_resolve_late(new_cluster, tmp_path):
    (tmp_path / "hosts").touch()
    (tmp_path / "nss").write_text("hosts: files\n")
    script = 'mount --bind hosts /etc/hosts && mount --bind nss /etc/nsswitch.conf && exec "$@"'
    private_hosts = ["unshare", "--mount", "sh", "-c", script, "sh"]
    if subprocess.call([*private_hosts, "true"]) != 0:
        pytest.skip("needs the privilege to create a mount namespace")
    cluster = new_cluster(1)
    (node,) = cluster.nodes
    member = members(cluster)[0].replace(HOST, "late.test")
    start(cluster, node, prefix=private_hosts, ID=1, MEMBERS=member)
    wait_for("a retry", lambda: "cannot resolve late.test" in node.log.read_text())
    (tmp_path / "hosts").write_text(f"{HOST} late.test\n")
    wait_for("a reply", lambda: node.call("PING"))


def test_endpoint_forms(server):
    forms = [
        ("-h", "localhost", "-p", server.port),
        ("-p", server.port),
        ("-c", ", ".join(node.address for node in server.members)),
        ("-u", f"redis://{server.address}/0"),
    ]
    for count, form in enumerate(forms, 1):
        assert run("rkv-cli", *form, "INCR", "forms").stdout == f"{count}\n"
    assert run("rkv-cli", "GET", "forms", ENDPOINTS=server.address).stdout == "4\n"


def test_host_alone_uses_the_default_port(new_cluster):
    cluster = new_cluster(1)
    (node,) = cluster.nodes
    # A loopback address that no other server uses.
    host = f"127.71.{node.port >> 8}.{node.port & 255}"
    start(cluster, node, ID=1, MEMBERS=host)
    # The node binds its ports before it opens its data directory.
    wait_for("the start", lambda: "started:" in node.log.read_text())
    for flag in ("-c", "-h"):
        assert run("rkv-cli", flag, host, "PING").stdout == "PONG\n"


def test_bench_takes_host_and_port(server):
    before = server.call("DBSIZE")
    run("rkv-bench", "-h", HOST, "-p", server.port, "-n", 10, "--clients", 1, "--warm-up", 0)
    assert server.call("DBSIZE") > before


@pytest.mark.parametrize("program", ["raftkvd", "rkv-cli", "rkv-bench"])
def test_help_man_page_and_completions(program):
    assert "Usage:" in run(program, "-h").stdout
    markers = {"man": ".TH", "bash": "complete -F", "zsh": "#compdef", "fish": "complete -c"}
    for what, marker in markers.items():
        assert marker in run(program, "--generate", what).stdout


@pytest.mark.parametrize(
    ("program", "options"),
    [("raftkvd", ["--base-port", "--drop-panicking"]), ("rkv-cli", []), ("rkv-bench", [])],
)
def test_the_one_man_page_covers_the_subcommands(program, options):
    page = run(program, "--generate", "man").stdout.replace("\\-", "-")
    assert not re.findall(rf"{program}-[\w-]+\(1\)", page), "no package has these pages"
    assert page.count(".TH ") == 1
    assert all(option in page for option in options)


def test_shorthands(server):
    cli(server, "set", "mykey=hello=world")
    assert server.call("GET", "mykey") == b"hello=world"
    cli(server, "set", "a=b", "c")
    assert server.call("GET", "a=b") == b"c"
    assert cli(server, "delete", "mykey").stdout == "1\n"
    assert "Usage:" in cli(server, "help").stdout
    assert "GET key" in cli(server, "help", "get").stdout


@pytest.mark.parametrize(
    ("line", "flag"),
    [
        ("DEL k -c {address}", "-c"),
        ("DEL k -c{address}", "-c"),
        ("DEL k -n 3", "-n"),
        ("DEL k -n3", "-n"),
        ("DEL k --db=3", "--db"),
        ("--count 3 DEL k", "--count"),
        ("--db 3 snapshot save backup.rkv", "--db"),
    ],
)
def test_ignored_and_misplaced_flags_stop_the_command(server, line, flag):
    server.call("SET", "k", 1)
    assert flag in cli(server, *line.format(address=server.address).split(), code=2).stderr
    assert server.call("GET", "k") == b"1" and not os.listdir()


@pytest.mark.parametrize("line", ["-- SET k -c", "-- SET k --db", "SET k -1"])
def test_value_may_look_like_a_flag(server, line):
    assert cli(server, *line.split()).stderr == ""
    assert server.call("GET", "k").decode() == line.split()[-1]


def test_snapshot_to_stdout(server):
    with open("backup", "wb") as backup:
        command = [BIN / "rkv-cli", "-c", server.address, "snapshot", "save", "-"]
        subprocess.check_call(command, stdout=backup, timeout=TIMEOUT_S)
    run("raftkvd", "snapshot", "inspect", "backup")
    assert os.listdir() == ["backup"]


@pytest.mark.parametrize(
    ("invalid", "code"),
    [("INCR piped", 1), ("NOSUCH", 1), ('SET a "open', 2), ("*2\r\n$3\r\nGET", 2)],
)
def test_pipe_errors_have_line_numbers(server, invalid, code):
    done = cli(server, "--pipe", stdin=f"# it's a comment\n\nSET piped x\n{invalid}", code=code)
    assert "line 4:" in done.stderr
    assert done.stderr.count("line ") == 1


@pytest.mark.parametrize(
    ("lines", "code", "value"),
    [
        ("MULTI; SET piped x; LPUSH piped y; EXEC", 1, b"x"),
        ("WATCH piped; SET piped x; MULTI; SET piped y; EXEC", 1, b"x"),
        ("MULTI; SET piped x", 2, None),
        ("SELECT 99; SET piped x", 1, None),
        ("MULTI; SET piped x; EXEC; MULTI; SET piped y; DISCARD; GET missing", 0, b"x"),
    ],
    ids=["error in EXEC", "nil EXEC", "open MULTI", "failed SELECT", "no failure"],
)
def test_pipe_succeeds_only_if_every_write_was_applied(server, lines, code, value):
    server.call("DEL", "piped")
    cli(server, "--pipe", stdin=lines.replace("; ", "\n") + "\n", code=code)
    assert server.call("GET", "piped") == value


@pytest.mark.parametrize("flags", [["--pipe"], []], ids=["pipe", "lines"])
def test_input_saved_on_windows(server, flags):
    cli(server, *flags, stdin="\ufeff# comment\r\nSET colour #fff\r\n  # comment\r\n")
    assert server.call("GETDEL", "colour") == b"#fff"


def test_comment_ends_at_a_carriage_return(server):
    cli(server, "--pipe", stdin="# comment\rSET after-comment 1\n")
    assert server.call("GET", "after-comment") == b"1"


def test_password_flags_override_the_environment(new_cluster, tmp_path):
    (tmp_path / "password").write_text("secret\n")
    (node,) = new_cluster(1, {"auth.password_file": "password"}).nodes
    node.start()
    wait_for("a login", lambda: node.call("AUTH", "secret"))
    cli(node, "-a", "secret", "PING", PASSWORD="other")
    cli(node, "--password-file", "password", "PING", PASSWORD="other")
    run("rkv-cli", "-u", f"redis://:secret@{node.address}", "PING", PASSWORD="other")


def test_removing_a_non_member_states_the_cause(server):
    assert "33 is not a member" in cli(server, "RAFT", "REMOVE", 33, code=1).stderr


def test_add_node_replaces_only_a_listed_member():
    run("raftkvd", "init", "127.0.0.1", "127.0.0.2", "127.0.0.3")
    done = run("raftkvd", "add-node", "-c", "node1.toml", "127.0.0.4", "--replace", 33, code=2)
    assert "33" in done.stderr and not os.path.exists("node4.toml")


def test_adding_swapped_addresses_states_the_cause(server, new_cluster):
    (new,) = new_cluster(1).nodes
    new.id = 4
    new.start("--join", server.peer_address)
    wait_for("a reply", lambda: new.call("PING"))
    assert "swapped" in cli(server, "RAFT", "ADD", 4, new.address, new.peer_address, code=1).stderr
    assert b"id=4" not in server.call("RAFT", "NODES")


@pytest.mark.parametrize("command", ["ADD 4", "REPLACE 3 4", "MOVE 3"])
@pytest.mark.parametrize(
    ("host", "is_remote"),
    [
        *((host, True) for host in ["192.0.2.1", "[2001:db8::1]", "kv.test"]),
        *((host, False) for host in ["127.0.0.2", "[::1]", "[::ffff:127.0.0.1]", "LocalHost"]),
    ],
)
def test_dry_run_names_loopback_members_of_a_remote_one(server, command, host, is_remote):
    plan = server.call("RAFT", *command.split(), f"{host}:1", f"{host}:2", "DRYRUN").decode()
    assert (f"node 1 advertises the loopback address {server.peer_address}" in plan) == is_remote
    assert ("loopback" in plan) == is_remote


def test_dry_run_names_loopback_addresses_among_remote_members(new_cluster):
    cluster = new_cluster(1)
    (node,) = cluster.nodes
    # The server takes 127.1 for a host name, and the resolver keeps it on this machine.
    member = members(cluster)[0].replace(HOST, "127.1")
    start(cluster, node, ID=1, MEMBERS=member)
    node.wait_healthy()
    node.stop()
    start(cluster, node, ID=1, MEMBERS=member, JOIN=Node(cluster, 2).peer_address)
    node.wait_healthy()
    for peer, client, named in [
        ("localhost:1", "kv.test:2", b"localhost:1"),
        ("kv.test:1", "localhost:2", b"localhost:2"),
        ("kv.test:1", "kv.test:2", None),
    ]:
        plan = node.call("RAFT", "ADD", 2, peer, client, "DRYRUN")
        assert re.findall(rb"loopback address (\S+),", plan) == ([named] if named else [])


def test_client_ports_that_containers_publish_on_loopback_get_no_warning(new_cluster):
    cluster = new_cluster(1)
    (node,) = cluster.nodes
    node.peer_host = "127.1"
    cluster.start()
    node.allow_growth(Node(cluster, 2))
    assert b"loopback" not in node.call("RAFT", "ADD", 2, "node2:7201", "127.0.0.1:2", "DRYRUN")


@pytest.mark.parametrize("command", ["ADD 4", "REPLACE 3 4"])
def test_remote_node_is_not_added_to_loopback_ones(new_cluster, command):
    cluster = new_cluster(3).start()
    leader, new = cluster.leader_first()[0], Node(cluster, 4)
    arguments = ["RAFT", *command.split(), f"127.1:{new.peer_port}", f"127.1:{new.port}"]
    tool = Background(cluster, leader, *arguments)
    is_added = lambda: b"id=4" in leader.call("RAFT", "NODES")
    wait_for("the outcome", lambda: tool.process.poll() is not None or is_added())
    assert not is_added()
    tool.wait(code=1)
    warning = f"node 1 advertises the loopback address {HOST}:"
    assert warning in tool.output
    # Other clients are not checked.
    leader.call(*arguments)
    wait_for_log(leader.log, warning)
