"""Unmodified libraries with their largest jobs, results and batches."""

import asyncio
import gc
import subprocess
import sys

import pytest
import redis
from harness import LONG_REQUESTS, TIMEOUT_S
from large_values import assert_same, document

pytestmark = pytest.mark.slow
# This includes the start of a worker.
JOB_TIMEOUT_S = 4 * TIMEOUT_S


@pytest.fixture
def url(new_node):
    return f"redis://{new_node(LONG_REQUESTS).address}/1"


def test_celery_chord_argument_and_result(url, cleanup):
    job_queues = pytest.importorskip("job_queues")
    command = [sys.executable, job_queues.__file__, "celery-reports", url]
    cleanup.callback(cleanup.enter_context(subprocess.Popen(command)).kill)
    queue = job_queues.CeleryReports(url)
    assert_same(queue.submit_chord([100_000] * 70).get(JOB_TIMEOUT_S), 7_000_000)
    page = queue.render.delay(6_500_000).get(JOB_TIMEOUT_S)
    assert_same(queue.measure.delay([page]).get(JOB_TIMEOUT_S), 6_500_000)
    # A result unsubscribes when it is freed, which needs the node.
    gc.collect()


def test_django_sets_and_gets_many_pages(url):
    cache = pytest.importorskip("django.core.cache.backends.redis").RedisCache(url, {})
    pages = {f"page:{number}": document(100_000, number) for number in range(200)}
    cache.set_many(pages)
    assert_same(list(cache.get_many(pages).values()), list(pages.values()))


def test_rq_enqueues_many_jobs(url):
    rq = pytest.importorskip("rq")
    with redis.from_url(url, socket_timeout=TIMEOUT_S) as client:
        queue, argument = rq.Queue(connection=client), document(2500)
        jobs = queue.enqueue_many([queue.prepare_data(len, [argument]) for _ in range(5000)])
        assert queue.count == 5000
        assert_same(queue.fetch_job(jobs[-1].id).args[0], argument)


def test_bullmq_stores_a_large_result(url):
    bullmq = pytest.importorskip("bullmq")
    result = document(4_500_000).hex()

    async def process(_job, _token):
        return result

    async def run_job():
        queue = bullmq.Queue("reports", {"connection": url})
        worker = bullmq.Worker("reports", process, {"connection": url})
        try:
            job = await queue.add("render", {})
            while (state := await job.getState()) not in ("completed", "failed"):
                await asyncio.sleep(0.02)
            job = await bullmq.Job.fromId(queue, job.id)
            assert state == "completed", job.failedReason
            assert_same(job.returnvalue.encode(), result.encode())
        finally:
            await worker.close(force=True)
            await queue.close()

    asyncio.run(asyncio.wait_for(run_job(), JOB_TIMEOUT_S))
