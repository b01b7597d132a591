"""Certificates made by openssl, passwords and background load, for the TLS and ACL tests."""

import os
import shutil
import socket
import ssl
import subprocess
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from harness import HOST, TIMEOUT_S, Node, wait_for

PASSWORD = "admin-s3cret"
KEY_COMMANDS = {
    "ec-pkcs8": "genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256",
    "ec-sec1": "ecparam -genkey -name secp384r1",
    "ed25519": "genpkey -algorithm ED25519",
    "rsa-pkcs1": "genrsa -traditional 2048",
    "rsa-pkcs8": "genrsa 2048",
}
CA = "basicConstraints=critical,CA:true\nkeyUsage=keyCertSign"
NODE = f"subjectAltName=IP:{HOST}\nextendedKeyUsage=serverAuth,clientAuth"
CLIENT = "extendedKeyUsage=clientAuth"


def run(*command: object, stdin: str = "", code: int = 0) -> str:
    """Check a program's exit code. Return its output, or its errors too if it is meant to fail."""
    result = subprocess.run(
        list(map(str, command)),
        input=stdin,
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )
    assert result.returncode == code, result.stdout + result.stderr
    return result.stdout + (result.stderr if code else "")


def key_of(certificate: Path) -> Path:
    return certificate.with_suffix(".key")


def issue(
    path: Path, issuer: Path | None, extensions: str = NODE, key: str = "ec-pkcs8", days: int = 30
) -> Path:
    """Write a certificate and its key. Without an issuer, it is self-signed."""
    key_of(path).write_text(run("openssl", *KEY_COMMANDS[key].split()))
    path.with_suffix(".ext").write_text(extensions)
    request = run("openssl", "req", "-new", "-key", key_of(path), "-subj", f"/CN={path.stem}")
    signer = ("-CA", issuer, "-CAkey", key_of(issuer)) if issuer else ("-key", key_of(path))
    options = ("-days", days, "-extfile", path.with_suffix(".ext"), "-out", path)
    run("openssl", "x509", "-req", *signer, *options, stdin=request)
    return path


def trusting(ca: Path, own: Path | None = None) -> ssl.SSLContext:
    context = ssl.create_default_context(cafile=ca)
    if own:
        context.load_cert_chain(own, key_of(own))
    return context


def install(node: Node, certificate: Path, ca: Path) -> None:
    """Replace the node's own copies of its TLS files, and name them in its settings."""
    for name, source in {"cert": certificate, "key": key_of(certificate), "ca": ca}.items():
        target = node.log.with_suffix(f".{name}")
        shutil.copyfile(source, target.with_suffix(".new")).replace(target)
        node.settings[f"tls.{name}_file"] = str(target)


def password_file(node: Node, password: str, name: str = "password") -> dict[str, str]:
    """Write a password file and return the setting that names it."""
    path = node.log.with_suffix(f".{name}")
    path.write_text(password + "\n")
    return {f"auth.{name}_file": str(path)}


def reload(node: Node, settings: dict[str, Any] | None = None) -> None:
    node.settings |= settings or {}
    node.write_config()
    assert node.call("CONFIG", "RELOAD")[3] == [], "a setting requires a restart"


def mode(path: Path) -> int:
    return path.stat().st_mode & 0o777


@contextmanager
def load(nodes: Sequence[Node]) -> Iterator[Callable[[], None]]:
    """Write on one connection per node, without retries. Yields a function to await progress."""
    stop = threading.Event()
    counts = dict.fromkeys(nodes, 0)

    def write(node: Node) -> None:
        with node.connect() as connection:
            connection.call("DEL", f"load:{node.id}")
            while not stop.wait(0.001):
                assert connection.call("INCR", f"load:{node.id}") == counts[node] + 1
                counts[node] += 1

    def progress() -> None:
        before = dict(counts)
        wait_for(
            "writes on every node",
            lambda: all(writers[node].done() or counts[node] > before[node] + 5 for node in nodes),
        )

    with ThreadPoolExecutor(len(nodes)) as pool:
        writers = {node: pool.submit(write, node) for node in nodes}
        try:
            progress()
            yield progress
            progress()
        finally:
            stop.set()
        for writer in writers.values():
            writer.result()


def free_demo_base_port():
    base = 10_000 + int.from_bytes(os.urandom(2)) % 20_000
    with ExitStack() as held:
        for port in (base + offset + node for offset in (0, 100, 200) for node in range(4)):
            held.enter_context(socket.socket()).bind((HOST, port))
    return base
