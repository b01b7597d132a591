"""Lines that a person types into `nc`, and the addresses of clients on a dual-stack listener."""

import re

import pytest
from client_proxy import Proxy
from harness import HOST, ReplyError

# It sees IPv4 clients as `[::]` does, but faces no other host.
DUAL_STACK = f"[::ffff:{HOST}]"


@pytest.fixture(params=["node", "proxy"])
def client(request, new_cluster, shared_node):
    is_direct = request.param == "node"
    server = (
        shared_node if is_direct else Proxy(new_cluster(0), seeds=[shared_node]).start()
    )
    with server.connect() as connection:
        yield connection


@pytest.mark.parametrize(
    "command", [b"PING\r\n", b"*1\r\n$4\r\nPING\r\n"], ids=["inline", "RESP"]
)
def test_byte_order_mark_is_skipped(client, command):
    client.sendall(b"\xef\xbb\xbf" + command)
    assert client.read() == "PONG"


@pytest.mark.parametrize(
    "line", ["\x1b[A", "\x1b[200~PING", "état"], ids=["up", "paste", "accent"]
)
def test_unusual_first_character_gets_an_error(client, line):
    client.sendall(f"{line}\n".encode())
    assert str(client.read()).startswith("ERR unknown command")
    assert client.call("PING") == "PONG"


def test_help_says_how_to_find_commands(client):
    client.sendall(b"help\n")
    reply = client.read()
    assert isinstance(reply, ReplyError)
    assert "COMMAND LIST" in str(reply) and "COMMAND DOCS" in str(reply)


def test_ipv4_client_of_a_dual_stack_listener_is_killed_by_its_address(node):
    node.stop()
    node.settings["listen.client"] = f"{DUAL_STACK}:{node.port}"
    node.start()
    node.wait_healthy()
    victim = node.connect()
    address = f"{HOST}:{victim.getsockname()[1]}"
    assert (
        re.search(r" addr=(\S+)", victim.call("CLIENT", "INFO").decode())[1] == address
    )
    assert node.call("CLIENT", "KILL", "ADDR", address) == 1
    assert victim.input.read() == b""
