"""Producers and workers of stock job queues. `python job_queues.py NAME URL` runs a worker.

A job returns the square of its argument, which the producer reads from the queue's result store.
"""

import asyncio
import sys
import time
from pathlib import Path

import bullmq
import celery
import redis
import rq


def square(number):
    return number * number


class Invoice:
    """A job's result. RQ pickles it between WATCH and EXEC, which waits while `gate` exists."""

    def __init__(self, gate):
        self.gate = gate

    def __reduce__(self):
        self.gate.with_suffix(".reached").touch()
        while self.gate.exists():
            time.sleep(0.01)
        return str, ("invoice sent",)


def send_invoice(gate):
    with Path(gate).with_suffix(".runs").open("a") as runs:
        runs.write("sent\n")
    return Invoice(Path(gate))


class Celery:
    def __init__(self, url):
        self.app = celery.Celery(broker=url, backend=url)
        self.app.conf.task_acks_late = True
        self.task = self.app.task(name="square")(square)

    def submit(self, number):
        return self.task.delay(number).id

    def result(self, job):
        return self.app.backend.get_result(job)

    def work(self):
        self.app.worker_main(["worker", "--concurrency=2"])


class DefaultCelery(Celery):
    def __init__(self, url):
        self.app = celery.Celery(broker=url, backend=url)
        self.task = self.app.task(name="square")(square)


class CeleryReports:
    """Jobs with large arguments and results."""

    def __init__(self, url):
        def render(size):
            return "x" * size

        def measure(pages):
            return sum(map(len, pages))

        self.app = celery.Celery(broker=url, backend=url)
        self.render = self.app.task(name="render")(render)
        self.measure = self.app.task(name="measure")(measure)

    def submit_chord(self, sizes):
        return celery.chord([self.render.s(size) for size in sizes])(self.measure.s())

    def work(self):
        self.app.worker_main(["worker", "--pool=solo", "--without-mingle"])


class Rq:
    def __init__(self, url):
        self.queue = rq.Queue(connection=redis.from_url(url))

    def submit(self, number):
        return self.queue.enqueue(square, number, result_ttl=3600).id

    def result(self, job):
        return self.queue.fetch_job(job).return_value()

    def work(self):
        rq.SimpleWorker([self.queue]).work(logging_level="WARNING")


class DefaultRq(Rq):
    def work(self):
        rq.Worker([self.queue]).work()


class Bullmq:
    def __init__(self, url):
        self.options = {"connection": url}
        self.run = asyncio.new_event_loop().run_until_complete
        self.queue = bullmq.Queue("jobs", self.options)

    def submit(self, number):
        return self.run(self.queue.add("square", {"number": number})).id

    def result(self, job):
        return self.run(bullmq.Job.fromId(self.queue, job)).returnvalue

    def work(self):
        async def process(job, _token):
            return square(job.data["number"])

        async def serve():
            options = self.options | {"concurrency": 4, "autorun": False}
            await bullmq.Worker("jobs", process, options).run()

        self.run(serve())


QUEUES = {
    "celery": Celery,
    "default-celery": DefaultCelery,
    "celery-reports": CeleryReports,
    "rq": Rq,
    "default-rq": DefaultRq,
    "bullmq": Bullmq,
}

if __name__ == "__main__":
    QUEUES[sys.argv[1]](sys.argv[2]).work()
