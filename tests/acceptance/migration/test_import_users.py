"""`rkv-cli import --users` copies ACL users, and never locks its operator out."""

import pytest
from harness import ReplyError
from reference import REDIS_7, SERVERS
from transfer import cli

pytest_plugins = ["migration"]

USERS = {
    "app": "on >app-s3cret >second ~app:* &app:* +@all -@dangerous",
    "reports": "on >reports-s3cret +get ~app:* (+set ~reports:*)",
    "former": "off >former-s3cret allkeys allcommands",
}
ADMIN = "on >new-s3cret ~* &* +@all"


@pytest.fixture
def import_file(node, tmp_path):
    def call(text, *flags, login=(), code=0):
        path = tmp_path / "users.acl"
        path.write_bytes(text if isinstance(text, bytes) else text.encode())
        output = cli(node, *login, "import", path, "--users", *flags, code=code)
        assert "s3cret" not in output
        return output

    return call


def assert_users_work(node):
    app, reports = (node.connect("app", "app-s3cret"), node.connect("reports", "reports-s3cret"))
    assert app.call("SET", "app:1", 1) == reports.call("SET", "reports:1", 1) == "OK"
    assert node.connect("app", "second").call("GET", "app:1") == b"1"
    for denied in (
        app.pipeline(["GET", "other"], ["FLUSHALL"]),
        reports.pipeline(["DEL", "app:1"]),
    ):
        assert {reply.code for reply in denied} == {"NOPERM"}
    with pytest.raises(ReplyError, match="WRONGPASS"):
        node.connect("former", "former-s3cret")


@pytest.mark.parametrize(
    "server", [REDIS_7, *(pytest.param(it, marks=pytest.mark.slow) for it in SERVERS[2:])]
)
def test_copies_the_users_of_a_server_only_on_request(new_migration, node, server):
    migration = new_migration(node, server)
    for name, rules in USERS.items():
        migration.source.call("ACL", "SETUSER", name, *rules.split())
    migration.command()
    assert node.call("ACL", "USERS") == [b"default"]
    assert "users copied: 3, unchanged: 1, problems: 0" in migration.command("--users")
    assert "users copied: 0, unchanged: 4, problems: 0" in migration.command("--users")
    assert_users_work(node)
    migration.source.call("ACL", "SETUSER", "default", "-acl")
    assert "cannot list the source's users: NOPERM" in migration.command("--users", code=1)


@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"])
def test_copies_the_users_of_a_file(import_file, node, line_end):
    text = line_end.join(["# Comment", "", *(f"user {name} {it}" for name, it in USERS.items())])
    node.call("ACL", "SETUSER", "app", "on", ">old", "+@all", "~*")
    assert 'user "app": not copied: it exists' in import_file(text, code=1)
    node.connect("app", "old")
    assert "users copied: 1, unchanged: 2" in import_file(text, "--replace")
    assert_users_work(node)
    with pytest.raises(ReplyError, match="WRONGPASS"):
        node.connect("app", "old")


@pytest.mark.parametrize("server", SERVERS[2:])
def test_denial_of_a_command_that_the_cluster_lacks_is_harmless(new_migration, node, server):
    migration = new_migration(node, server)
    categories = [b"@" + name for name in migration.source.call("ACL", "CAT")]
    denials = [b"-" + name for name in migration.source.call("COMMAND", "LIST") + categories]
    migration.source.call("ACL", "SETUSER", "app", "on", ">s3cret", "~*", "+@all", *denials, "+get")
    assert "users copied: 1, unchanged: 1, problems: 0" in migration.command("--users")
    assert "users copied: 0, unchanged: 2, problems: 0" in migration.command("--users")
    read, write = node.connect("app", "s3cret").pipeline(["GET", "a"], ["SET", "a", 1])
    assert (read, write.code) == (None, "NOPERM")


def test_misspelt_denial_is_not_dropped(import_file):
    assert "users copied: 1" in import_file(f"user a {ADMIN} -json.set -@search (+@all -VADD)")
    assert "Unknown command" in import_file(f"user b {ADMIN} -flushal", code=1)


def test_an_invalid_file_changes_nothing(import_file, node):
    for text, error in {
        "user a on\nusr b on >s3cret": "line 2 does not start",
        "user a on\r\nuser": "line 2 does not start",
        "user a on\ruser": "line 2 does not start",
        "user a on\nuser a off": "line 2 defines",
        "user a on\nuser b (+get ~b": "line 2 has an unmatched",
        b"REDIS0012\xfa\xff": "not an ACL file",
    }.items():
        assert error in import_file(text, code=1)
    assert "missing.acl: No such file" in cli(node, "import", "missing.acl", "--users", code=1)
    assert node.call("ACL", "USERS") == [b"default"]


def test_changes_the_own_user_last_and_only_if_an_administrator_remains(import_file, node):
    node.call("CONFIG", "SET", "requirepass", "old")
    node.credentials, login = ["old"], ["-a", "old"]
    before = node.call("ACL", "GETUSER", "default")
    for text, reason in {
        f"user default {ADMIN}\nuser z on +json.get": "only after all others",
        f"user default {ADMIN}\nuser z on db=x": "only after all others",
        f"user default {ADMIN} +@json": "Unknown command",
        f"user default {ADMIN} off": "ACL SETUSER afterwards",
        f"user default {ADMIN} resetpass": "ACL SETUSER afterwards",
        f"user default {ADMIN} -@dangerous": "ACL SETUSER afterwards",
        f"user default {ADMIN} -acl|setuser": "ACL SETUSER afterwards",
        f"user default {ADMIN} nopass": "would lose its password",
    }.items():
        assert reason in import_file(text, "--replace", login=login, code=1), text
        assert node.call("ACL", "GETUSER", "default") == before
    assert node.call("ACL", "USERS") == [b"default"]
    import_file(f"user default off\nuser root {ADMIN}", "--replace", login=login)
    assert node.connect("root", "new-s3cret").call("ACL", "GETUSER", "default")[1] == [b"off"]
