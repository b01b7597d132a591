"""The Node package installs outside the checkout, and passes the cases that only Node has."""

import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest
from harness import LONG_REQUESTS, NODE_ENV, ROOT, TIMEOUT_S

CASES = Path(__file__).with_name("node_cases.js")
LIBRARIES = ["ioredis", "node-redis"]
MODULES = ["client", "config", "connection", "index", "lease", "lock", "registry"]
PACKED = {
    "LICENSE",
    "README.md",
    "package.json",
    "packages/node/README.md",
    *(f"packages/node/{name}.{kind}" for name in MODULES for kind in ("js", "d.ts")),
}
TYPED_PROGRAM = """
import Redis from "ioredis";
import { createClient } from "redis";
import { Config, Election, Lock, Registry, type Hold } from "raftkv";

export async function main() {
  const hold: Hold = await new Lock(new Redis(), "lock", { ttl: 1000 }).acquire({ timeout: 1 });
  const token: number = await new Lock(createClient(), "lock").using((it) => it.token);
  const leader: string | null = await new Election(createClient({ RESP: 3 }), "leader").leader();
  const copy: Config = await new Registry(new Redis(), "web:").instances();
  copy.on("change", (names) => names.map((name) => copy.items.get(name)?.length));
  await using term = await new Election(new Redis(), "leader").campaign("a");
  await using attempt = await new Lock(new Redis(), "lock").tryAcquire();
  await using registration = await new Registry(new Redis(), "web:").register("a", "1");
  await registration.update("2", { signal: AbortSignal.timeout(1) });
  const reason: Error | null = registration.isRegistered() ? copy.error : registration.error;
  const classes: [Lock, Election, Registry] | null = null;
  using observer = await new Election(new Redis(), "leader").observe(() => {});
  using config = await Config.open(new Redis(), "config:");
  // @ts-expect-error A release must be awaited.
  using unawaited = hold;
  // @ts-expect-error The lock may be taken.
  (await new Lock(new Redis(), "lock").tryAcquire()).token;
  // @ts-expect-error A URL is not a client.
  new Lock("redis://", "lock");
}
"""


def run(*command, cwd=None, env=NODE_ENV):
    result = subprocess.run(
        command, cwd=cwd, env=env, capture_output=True, text=True, timeout=TIMEOUT_S, check=False
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result


def find_package(name):
    probe = ["node", "-e", f"require.resolve('{name}')"]
    if not shutil.which("node") or subprocess.call(probe, env=NODE_ENV) != 0:
        pytest.skip(f"needs the Node package {name}")
    return Path(run("node", "-p", f"require.resolve('{name}/package.json')").stdout.strip()).parent


@pytest.fixture(scope="module", autouse=True)
def clients():
    return [find_package("ioredis"), find_package("redis")]


@pytest.fixture
def npm(tmp_path):
    if not shutil.which("npm"):
        pytest.skip("needs npm")
    options = ["--offline", "--no-audit", "--no-fund", "--cache", tmp_path / "cache"]
    return lambda *arguments, cwd: run("npm", *arguments, *options, cwd=cwd).stdout


def tarball(npm, tmp_path):
    (packed,) = json.loads(npm("pack", "--json", "--pack-destination", tmp_path, cwd=ROOT))
    return tmp_path / packed["filename"]


def git_url(npm, tmp_path):
    """A small repository with the working tree's package, and files that must not be installed."""
    repository = tmp_path / "repository"
    shutil.copytree(ROOT / "packages/node", repository / "packages/node")
    for name in ("package.json", "README.md", "LICENSE", "Cargo.toml", ".gitignore"):
        shutil.copy(ROOT / name, repository)
    git = ["git", "-c", "user.name=test", "-c", "user.email=test@example.com"]
    for command in (["init"], ["add", "."], ["commit", "--no-gpg-sign", "-m", "Add the package"]):
        run(*git, *command, cwd=repository)
    return f"git+file://{repository}"


def install(npm, tmp_path, source):
    project = tmp_path / "project"
    project.mkdir()
    (project / "package.json").write_text("{}")
    npm("install", source(npm, tmp_path), cwd=project)
    return project


@pytest.mark.slow
@pytest.mark.parametrize("source", [tarball, git_url])
def test_installed_package_works(npm, tmp_path, new_node, source):
    project = install(npm, tmp_path, source)
    assert [it.name for it in project.glob("node_modules/[!.]*")] == ["raftkv"]
    package = project / "node_modules/raftkv"
    assert {str(it.relative_to(package)) for it in package.rglob("*") if it.is_file()} == PACKED

    node = new_node(LONG_REQUESTS)
    script = shutil.copy(CASES, project)
    for library in LIBRARIES:
        run("node", script, library, str(node.port), "exit_after_release", cwd=project)
    imports = "import { Config, Election, Lock, LockLostError, Registry } from 'raftkv'"
    run("node", "--input-type=module", "-e", imports, cwd=project)


@pytest.mark.slow
def test_types_accept_both_clients(npm, tmp_path, clients):
    compiler = find_package("typescript")
    project = install(npm, tmp_path, tarball)
    for package in (*clients, compiler.parent / "@types"):
        (project / "node_modules" / package.name).symlink_to(package)
    (project / "common.cts").write_text(TYPED_PROGRAM)
    (project / "module.mts").write_text(TYPED_PROGRAM.replace("import Redis", "import { Redis }"))
    options = ["--strict", "--noEmit", "--skipLibCheck", "--types", "node"]
    options += ["--module", "nodenext", "--target", "esnext"]
    run("node", compiler / "bin/tsc", *options, "common.cts", "module.mts", cwd=project)


def test_version_is_the_crate_version():
    version = json.loads((ROOT / "package.json").read_text())["version"]
    assert version == re.search(r'\nversion = "(.*)"', (ROOT / "Cargo.toml").read_text())[1]


@pytest.mark.slow
@pytest.mark.parametrize("library", LIBRARIES)
@pytest.mark.parametrize(
    "case",
    [
        "key_prefix",
        "client_options",
        "selected_database",
        "busy_client",
        "abort_names_the_cause",
        "abort_while_waiting",
        "resign_while_waiting",
        "errors_of_using",
        "disposal",
        "blocked_event_loop",
        "blocked_copy",
        "hung_renewal",
        "lost_grant",
        "wait_longer_than_ttl",
        "no_server",
        "permanent_errors",
        "registration_is_restored",
        "writes_between_pages",
        "changes_during_an_outage",
    ],
)
def test_case(new_node, library, case):
    node = new_node(LONG_REQUESTS)
    assert run("node", CASES, library, str(node.port), case).stderr == ""
