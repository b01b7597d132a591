"""An application with stream consumers and a subscriber. It never reconnects or retries."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from harness import TIMEOUT_S, wait_for
from keyspace import run

STREAM, CHANNEL = "shop:{eu-west}:orders", "shop:notifications:order-placed"
GROUPS = ["consumers", "order-confirmation-emails", "3f2b8c1e-7a4d-4e9b-b6c5-0d1e2f3a4b5c"]
CONSUMERS = ["worker-1", "fulfilment-7d9f8b6c5d-x2k4q.shop.svc.cluster.local"]


def consume(connection, group, consumer, count=5):
    """Read and acknowledge the next orders, and return their numbers."""
    options = ["COUNT", count, "BLOCK", 200, "STREAMS", STREAM, ">"]
    reply = connection.call("XREADGROUP", "GROUP", group, consumer, *options)
    if not reply:
        return []
    entries = dict(reply[0][1])
    assert connection.call("XACK", STREAM, group, *entries) == len(entries)
    return [int(number) for _, number in entries.values()]


@contextmanager
def consuming(connect):
    """Place orders, and check at the end that each group and the subscriber got each one once.

    The value is a function that waits until all of them have received more orders.
    """
    producer, subscriber, stopping = connect(), connect(), threading.Event()
    if not producer.call("EXISTS", STREAM):
        run(producer, *(["XGROUP", "CREATE", STREAM, it, "$", "MKSTREAM"] for it in GROUPS))
    first = producer.call("XLEN", STREAM)
    subscriber.call("SUBSCRIBE", CHANNEL)
    placed, announced, received = [], [], {group: [] for group in GROUPS}

    def produce():
        while not stopping.wait(0.01):
            number = first + len(placed)
            producer.call("XADD", STREAM, "*", "order_number", number)
            producer.call("PUBLISH", CHANNEL, number)
            placed.append(number)
        producer.call("PUBLISH", CHANNEL, "end")

    def listen():
        while (message := subscriber.read()[2]) != b"end":
            announced.append(int(message))

    def work(connection, group, consumer):
        while True:
            is_complete = producing.done()
            received[group].extend(numbers := consume(connection, group, consumer))
            if is_complete and not numbers:
                return

    def advance():
        goal = len(placed) + 10

        def reached():
            assert not (errors := [task.exception() for task in tasks if task.done()]), errors
            return min(map(len, [announced, *received.values()])) >= goal

        wait_for("more orders", reached)

    workers = [(connect(), group, consumer) for group in GROUPS for consumer in CONSUMERS]
    with ThreadPoolExecutor(len(workers) + 2) as pool:
        producing = pool.submit(produce)
        tasks = [producing, pool.submit(listen), *(pool.submit(work, *it) for it in workers)]
        try:
            advance()
            yield advance
        finally:
            stopping.set()
        for task in tasks:
            task.result(TIMEOUT_S)
    assert announced == placed
    for group, numbers in received.items():
        assert sorted(numbers) == placed, group
        assert producer.call("XPENDING", STREAM, group)[0] == 0
