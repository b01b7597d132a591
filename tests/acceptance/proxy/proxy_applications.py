"""Applications for test_proxy_libraries.py: `python proxy_applications.py LIBRARY PORT`.

The libraries keep their default settings, except that SOCKET_TIMEOUT_S replaces redis-py's timeout
if it is set. The test's docstring describes the input and output.
"""

import json
import os
import subprocess
import sys
import tempfile
import threading
import time

import redis

HOST = "127.0.0.1"
BATCH = 10
DRAIN_S = 30


class Ledger:
    """Runs the workloads, and records what they have sent and seen."""

    def __init__(self):
        self.sent, self.seen, self.errors, self.longest_s = {}, {}, [], 0
        self.batches, self.producers, self.stopping = {}, [], threading.Event()

    def attempt(self, name, action, *arguments):
        try:
            action(*arguments)
        except Exception as error:  # noqa: BLE001
            self.errors.append(f"{name}: {error!r}")
            time.sleep(0.1)

    def produce(self, name, send, batch=1, pause_s=0):
        """Call `send` with the first number of each batch."""

        def repeat():
            while not self.stopping.wait(pause_s):
                start = time.monotonic()
                self.attempt(name, send, self.sent[name])
                # The first batch also waits for a worker to start.
                if self.sent[name]:
                    self.longest_s = max(self.longest_s, time.monotonic() - start)
                self.sent[name] += batch

        self.sent[name], self.batches[name] = 0, batch
        self.producers.append(threading.Thread(target=repeat, daemon=True))
        self.producers[-1].start()

    def consume(self, name, receive):
        """Record the numbers that each call of `receive` returns."""

        def repeat():
            while True:
                self.attempt(name, lambda: self.seen[name].extend(map(int, receive())))

        self.seen[name] = []
        threading.Thread(target=repeat, daemon=True).start()

    def serve(self):
        for _ in sys.stdin:
            counts = self.sent | {name: len(numbers) for name, numbers in self.seen.items()}
            batches = {name: count // self.batches[name] for name, count in counts.items()}
            print(json.dumps({"batches": batches, "errors": self.errors}), flush=True)
        self.stopping.set()
        for producer in self.producers:
            producer.join()
        deadline = time.monotonic() + DRAIN_S
        for name, numbers in self.seen.items():
            while self.sent[name] - 1 not in numbers and time.monotonic() < deadline:
                time.sleep(0.02)
        fields = ("sent", "seen", "errors", "longest_s")
        print(json.dumps({name: getattr(self, name) for name in fields}), flush=True)


def expect(reply, expected):
    assert reply == expected, f"got {reply}, expected {expected}"


def run_redis_py(ledger, port):
    timeout_s = os.environ.get("SOCKET_TIMEOUT_S")
    client = redis.Redis(HOST, port, **({"socket_timeout": float(timeout_s)} if timeout_s else {}))
    push = client.register_script("return redis.call('RPUSH', KEYS[1], ARGV[1])")

    def pipeline(first):
        # A read that is repeated after the next write has run would return too much.
        batch, expected = client.pipeline(transaction=False), []
        for number in range(first, first + BATCH):
            batch.llen("pipeline").rpush("pipeline", number)
            expected += [number, number + 1]
        expect(batch.execute(), expected)

    def transaction(number):
        replies = client.pipeline().rpush("transaction", number).incr("transactions").execute()
        expect(replies, [number + 1] * 2)

    def watch(number):
        def body(batch):
            expect(batch.llen("watch"), number)
            batch.multi()
            batch.rpush("watch", number)

        # The library repeats a transaction that has aborted.
        expect(client.transaction(body, "watch"), [number + 1])

    def read_group():
        streams = client.xreadgroup("group", "consumer", {"stream": ">"}, block=1000)
        return [fields[b"n"] for _, entries in streams for _, fields in entries]

    subscriber = client.pubsub()
    subscriber.subscribe("channel")
    expect(subscriber.get_message(timeout=DRAIN_S)["type"], "subscribe")
    messages = subscriber.listen()
    client.xgroup_create("stream", "group", mkstream=True)
    ledger.consume("pop", lambda: (client.blpop("queue", 1) or [])[1:])
    ledger.consume("stream", read_group)
    ledger.consume("publish", lambda: [next(messages)["data"]])

    ledger.produce("command", lambda n: expect(client.rpush("command", n), n + 1))
    ledger.produce("pipeline", pipeline, BATCH)
    ledger.produce("transaction", transaction)
    ledger.produce("watch", watch)
    ledger.produce("script", lambda n: expect(push(["script"], [n]), n + 1))
    # The pause lets the consumers block.
    ledger.produce("pop", lambda n: client.rpush("queue", n), pause_s=0.005)
    ledger.produce("stream", lambda n: client.xadd("stream", {"n": n}), pause_s=0.005)
    ledger.produce("publish", lambda n: client.publish("channel", n))
    ledger.serve()


def celery_task(port):
    import celery

    url = f"redis://{HOST}:{port}"

    @celery.Celery(broker=url, backend=url).task(name="square")
    def square(path, number):
        with open(path, "a") as runs:
            runs.write(f"{number}\n")
        return number * number

    return square


def run_celery_worker(_ledger, port):
    celery_task(port).app.worker_main(["worker", "--concurrency=2"])


def run_celery(ledger, port):
    square = celery_task(port)
    command = [sys.executable, __file__, "celery-worker", str(port)]
    worker = subprocess.Popen(
        command, stdin=subprocess.DEVNULL, stdout=sys.stderr, stderr=subprocess.PIPE, text=True
    )

    def watch_worker():
        # The worker recovers from a connection error by itself, and only logs it.
        for line in worker.stderr:
            sys.stderr.write(line)
            if any(f": {level}/" in line for level in ("WARNING", "ERROR", "CRITICAL")):
                ledger.errors.append(f"worker: {line}")
        ledger.errors.append("the worker exited")

    def submit(first):
        jobs = {n: square.delay(runs.name, n) for n in range(first, first + BATCH)}
        for number, job in jobs.items():
            expect(job.get(timeout=2 * DRAIN_S), number * number)

    threading.Thread(target=watch_worker, daemon=True).start()
    with tempfile.NamedTemporaryFile("r", dir=".") as runs:
        ledger.consume("task", lambda: runs.readlines() or time.sleep(0.02) or [])
        ledger.produce("task", submit, BATCH)
        ledger.serve()


APPLICATIONS = {"redis-py": run_redis_py, "celery": run_celery, "celery-worker": run_celery_worker}

if __name__ == "__main__":
    APPLICATIONS[sys.argv[1]](Ledger(), int(sys.argv[2]))
    # The consumers are still blocked, and would delay an orderly exit.
    os._exit(0)
