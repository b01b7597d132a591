"""Text as editors and Windows save it is read as it was meant, or refused with the cause."""

import os
import subprocess

import pytest
import requests
from backups import Key
from harness import BIN, TIMEOUT_S, encode, wait_for
from security import CA, issue

FORMS = {
    "plain": str.encode,
    "bom": lambda text: text.encode("utf-8-sig"),
    "crlf": lambda text: text.replace("\n", "\r\n").encode(),
    "cr": lambda text: text.replace("\n", "\r").encode(),
    "cr-then-lf": lambda text: text.replace("\n", "\r").encode() + b"\n",
    "trailing-space": lambda text: text.replace("\n", " \n").encode(),
    "nbsp": lambda text: text.replace(" ", "\u00a0").encode(),
    "zero-width": lambda text: text.replace(" ", "\u200b ").encode(),
    "utf16": lambda text: text.encode("utf-16"),
    "utf16-be": lambda text: ("\ufeff" + text).encode("utf-16-be"),
    "utf16-no-bom": lambda text: text.encode("utf-16-le"),
}
CAUSES = {"nbsp": "non-breaking space", "zero-width": "U+200B", "utf16-no-bom": "UTF-16"}
ENCODINGS = ["plain", "bom", "utf16", "utf16-be", "utf16-no-bom"]
PASSWORD = "open sesame"


@pytest.fixture(autouse=True)
def isolated(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture(scope="module")
def server(shared_node):
    shared_node.call("ACL", "SETUSER", "app", "on", f">{PASSWORD}", "+@all", "~*")
    shared_node.call("ACL", "SETUSER", "spaced", "on", f">{PASSWORD} ", "+@all", "~*")
    return shared_node


def run(program, *arguments, stdin=b"", **variables):
    """The exit code, and stdout followed by stderr."""
    done = subprocess.run(
        [BIN / program, *map(str, arguments)],
        env=os.environ | variables,
        input=stdin,
        capture_output=True,
        timeout=TIMEOUT_S,
        check=False,
    )
    return done.returncode, (done.stdout + done.stderr).decode(errors="replace")


@pytest.mark.parametrize("form", FORMS)
def test_configuration(tmp_path, form):
    (tmp_path / "node.toml").write_bytes(FORMS[form]('# one node\n[cluster]\nname = "saved"\n'))
    code, output = run("raftkvd", "check", "-c", "node.toml")
    if cause := (CAUSES | dict.fromkeys(["cr", "cr-then-lf"], "CR line ends")).get(form):
        assert (code, cause in output, "node.toml" in output) == (2, True, True), output
    else:
        assert (code, 'cluster "saved"' in output) == (0, True), output


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("id = 1\n# café\n".encode("latin-1"), "line 2: the text is not UTF-8"),
        ("cluster.name = \u201cmain\u201d\n".encode(), "typographic quote"),
        ('log.level = "in\u00a0fo"\n'.encode(), "non-breaking space"),
    ],
)
def test_configuration_from_a_word_processor(tmp_path, text, cause):
    (tmp_path / "node.toml").write_bytes(text)
    code, output = run("raftkvd", "check", "-c", "node.toml")
    assert (code, cause in output) == (2, True), output


def test_unusual_character_in_a_comment_is_not_blamed(tmp_path):
    (tmp_path / "node.toml").write_text("# a\u00a0comment\nid = 1\n")
    assert run("raftkvd", "check", "-c", "node.toml")[0] == 0
    (tmp_path / "node.toml").write_text("# a\u00a0comment\nidd = 1\n")
    code, output = run("raftkvd", "check", "-c", "node.toml")
    assert (code, "non-breaking" in output) == (2, False), output


@pytest.mark.parametrize(
    "name", ["CONFIG", "HOSTNAME", "ID", "DATA_DIR", "MEMBERS", "JOIN", "PASSWORD", "PASSWORD_FILE"]
)
def test_empty_variable_counts_as_unset(name):
    for flags in ([], ["--members", f"kv.test,{os.uname().nodename}"]):
        command = ("raftkvd", "check", *flags)
        assert run(*command, **{f"RAFTKV_{name}": ""}) == run(*command)


def test_empty_flag_is_still_refused():
    assert run("raftkvd", "check", "-c", "")[0] == 2


@pytest.mark.parametrize("form", FORMS)
def test_password_file(server, tmp_path, form):
    (tmp_path / "password").write_bytes(FORMS[form](PASSWORD + "\n"))
    login = ("-c", server.address, "--user", "app", "--password-file", "password")
    code, output = run("rkv-cli", *login, "PING")
    checked, warning = run("raftkvd", "check", "--set", "auth.password_file=password")
    assert checked == 0
    if cause := (CAUSES | {"trailing-space": "whitespace"}).get(form):
        assert (code, "WRONGPASS" in output, cause in output) == (1, True, True), output
        assert cause in warning
        assert "sesame" not in output + warning
    else:
        assert (code, output, "warning" in warning) == (0, "PONG\n", False)


def test_password_may_end_in_a_space(server):
    login = ("-c", server.address, "--user", "spaced", "--password-file", "/dev/stdin")
    assert run("rkv-cli", *login, "PING", stdin=f"{PASSWORD} \n".encode()) == (0, "PONG\n")
    code, output = run("rkv-cli", *login, "NOSUCH", stdin=f"{PASSWORD} \n".encode())
    assert (code, "whitespace" in output) == (1, False)


def test_bench_explains_a_refused_password(server, tmp_path):
    (tmp_path / "password").write_text(f"{PASSWORD} \n")
    login = ("-c", server.address, "--user", "app", "--password-file", "password")
    code, output = run("rkv-bench", *login, "--seconds", 1, "--clients", 1, "--warm-up", 0)
    assert (code, "whitespace" in output) == (1, True), output


@pytest.mark.parametrize("form", FORMS)
def test_pem_file(tmp_path, form):
    ca = issue(tmp_path / "ca.pem", None, CA)
    issue(tmp_path / "node.pem", ca)
    ca.write_bytes(FORMS[form](ca.read_text()))
    (tmp_path / "node.toml").write_text(
        '[tls]\ncert_file = "node.pem"\nkey_file = "node.key"\nca_file = "ca.pem"\n'
    )
    code, output = run("raftkvd", "check", "-c", "node.toml")
    if cause := CAUSES.get(form):
        assert (code, cause in output, "ca.pem" in output) == (2, True, True), output
    else:
        assert code == 0, output


@pytest.mark.parametrize("form", [*ENCODINGS, "crlf"])
def test_identity_file(server, tmp_path, form):
    key = Key(tmp_path / "key.txt")
    assert run("rkv-cli", "-c", server.address, "snapshot", "save", "saved", *key.public)[0] == 0
    inspect = ("raftkvd", "snapshot", "inspect", "saved", *key.private)
    expected = run(*inspect)
    key.path.write_bytes(FORMS[form](key.path.read_text()))
    code, output = run(*inspect)
    if cause := CAUSES.get(form):
        assert (code, cause in output, "key.txt" in output) == (2, True, True), output
    else:
        assert (code, output) == (0, expected[1])


@pytest.mark.parametrize("comment", ["", "# users\n"], ids=["bare", "comment"])
@pytest.mark.parametrize("form", [*ENCODINGS, "crlf", "cr", "trailing-space"])
def test_acl_file(server, tmp_path, comment, form):
    server.call("ACL", "DELUSER", "imported")
    users = server.call("ACL", "LIST")
    (tmp_path / "users.acl").write_bytes(FORMS[form](f"{comment}user imported on >sésame +ping\n"))
    code, output = run("rkv-cli", "-c", server.address, "import", "users.acl", "--users")
    if cause := CAUSES.get(form):
        assert (code, cause in output, server.call("ACL", "LIST")) == (1, True, users), output
    else:
        assert code == 0, output
        assert server.connect("imported", "sésame").call("PING") == "PONG"


@pytest.mark.parametrize("form", ENCODINGS)
def test_json_body(server, form):
    server.call("DEL", "k")
    body = FORMS[form]('{"value": "café"}\n')
    response = requests.put(f"{server.url}/kv/k", data=body, timeout=TIMEOUT_S)
    code, value = response.status_code, server.call("GET", "k")
    if cause := CAUSES.get(form):
        assert (code, cause in response.text, value) == (400, True, None), response.text
    else:
        assert (code, value) == (200, "café".encode()), response.text


def test_values_in_resp_input_may_look_like_a_byte_order_mark(server):
    marks = [b"\xff\xfe", b"\xfe\xff", b"\xef\xbb\xbf"]
    values = [*marks, *(mark + b"a\0\r\n" + mark + b"\x80" for mark in marks)]
    stdin = encode(*(["SET", value, value] for value in values))
    code, output = run("rkv-cli", "-c", server.address, "--pipe", stdin=stdin)
    assert (code, server.call("MGET", *values)) == (0, values), output


@pytest.mark.parametrize("flags", [["--pipe"], []], ids=["pipe", "lines"])
@pytest.mark.parametrize("comment", ["", "# it's a comment\n"], ids=["bare", "comment"])
@pytest.mark.parametrize("form", FORMS)
def test_piped_commands(server, flags, comment, form):
    server.call("FLUSHALL")
    text = FORMS[form](f"{comment}RPUSH list a\n\nRPUSH list 'b'\nRPUSH list c\n")
    code, output = run("rkv-cli", "-c", server.address, *flags, stdin=text)
    if cause := CAUSES.get(form):
        assert (code != 0, cause in output, server.call("DBSIZE")) == (True, True, 0), output
    else:
        assert (code, server.call("LRANGE", "list", 0, -1)) == (0, [b"a", b"b", b"c"]), output


@pytest.mark.parametrize("flags", [["--pipe"], []], ids=["pipe", "lines"])
@pytest.mark.parametrize(
    ("text", "value"),
    [
        ('SET k "a\rb"\n', "a\rb"),
        ("SET k 'a\rb'", "a\rb"),
        ("SET k\r from-a-crlf-file\r\n", "from-a-crlf-file"),
        ("SET k a\u00a0b\n", "a\u00a0b"),
    ],
)
def test_unusual_characters_in_values_are_kept(server, flags, text, value):
    server.call("DEL", "k")
    code, output = run("rkv-cli", "-c", server.address, *flags, stdin=text.encode())
    assert (code, server.call("GET", "k"), "U+" in output) == (0, value.encode(), False)


@pytest.mark.parametrize("flags", [["--pipe"], []], ids=["pipe", "lines"])
def test_byte_order_mark_between_concatenated_files_is_named(server, flags):
    stdin = FORMS["bom"]("SET a 1\n") + FORMS["bom"]("SET b 2\n")
    server.call("DEL", "b")
    code, output = run("rkv-cli", "-c", server.address, *flags, stdin=stdin)
    is_named = code != 0 and "U+FEFF" in output
    assert is_named or (code, server.call("GET", "b")) == (0, b"2"), output


def test_long_input_with_cr_line_ends(server):
    server.call("DEL", "n")
    assert run("rkv-cli", "-c", server.address, "--pipe", stdin=b"INCR n\r" * 12_000)[0] == 0
    assert server.call("GET", "n") == b"12000"


@pytest.mark.parametrize("flags", [["--pipe"], []], ids=["pipe", "lines"])
def test_first_command_runs_before_the_input_ends(server, cleanup, flags):
    server.call("DEL", "early")
    command = [BIN / "rkv-cli", "-c", server.address, *flags]
    process = cleanup.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, bufsize=0))
    process.stdin.write(b"INCR early\nINCR early\n")
    wait_for("both writes", lambda: server.call("GET", "early") == b"2")


def test_second_ca_counts_after_a_byte_order_mark(tmp_path):
    first, second = (issue(tmp_path / f"{name}.pem", None, CA) for name in ("first", "second"))
    issue(tmp_path / "node.pem", second)
    (tmp_path / "node.toml").write_text(
        '[tls]\ncert_file = "node.pem"\nkey_file = "node.key"\nca_file = "ca.pem"\n'
    )
    results = []
    for form in ("plain", "bom"):
        joined = b"".join(FORMS[form](ca.read_text()) for ca in (first, second))
        (tmp_path / "ca.pem").write_bytes(joined)
        results.append(run("raftkvd", "check", "-c", "node.toml"))
    assert results[0] == results[1]
