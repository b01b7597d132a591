"""Gives arq's tests the server that is already running, in place of a Docker container."""

from contextlib import nullcontext
from types import SimpleNamespace


def RedisContainer(image: str) -> nullcontext[SimpleNamespace]:
    return nullcontext(
        SimpleNamespace(port=6379, get_container_host_ip=lambda: "127.0.0.1", get_exposed_port=int)
    )
