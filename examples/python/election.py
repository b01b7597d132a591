"""A leader election with observers. It needs lock.py, redis-py and the proxy.

python election.py redis://127.0.0.1:7100 scheduler-1    # Campaigns under this name.
python election.py redis://127.0.0.1:7100                # Only observes.
"""

import sys
import time
from collections.abc import Iterator
from typing import Any

import redis
from lock import Lock, is_temporary

KEY = "election:scheduler"


def campaign(url: str, name: str) -> None:
    """Candidates lead in the order in which they have asked. The token is the leader's term."""
    while True:
        with Lock(url, KEY, name, ttl_s=10) as lock:
            print("leading", lock.token, flush=True)
            while lock.is_held():
                time.sleep(0.1)  # Do one step of the leader's work here, and pass it the token.
            print("deposed", lock.token, flush=True)


def observe(url: str) -> Iterator[list[Any] | None]:
    """Yield the leader's name and term, or None without a leader, and again after each change."""
    # A healthy watch gets an event at least every five seconds.
    client: Any = redis.from_url(url, socket_timeout=15, protocol=2, decode_responses=True)
    last: object = "unknown"
    while True:
        pool = client.connection_pool
        watch = pool.connection_class(**pool.connection_kwargs)
        try:
            watch.send_command("KWATCH", KEY)
            # The first reply, and then each event, is a reason to read the key.
            while "compacted" not in str(watch.read_response()):
                if (leader := client.execute_command("GETREV", KEY)) != last:
                    yield (last := leader)
        except redis.RedisError as error:
            if not is_temporary(error):
                raise
            time.sleep(0.1)
        finally:
            watch.disconnect()


if __name__ == "__main__":
    if len(sys.argv) > 2:
        campaign(sys.argv[1], sys.argv[2])
    for current in observe(sys.argv[1]):
        print("leader", *current or ["none"], flush=True)
