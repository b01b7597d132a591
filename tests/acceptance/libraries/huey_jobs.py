"""A Huey queue for test_backlogs.py. `python huey_jobs.py URL` runs its stock consumer.

Huey's scheduler takes all due jobs from a sorted set with one Lua script. Each job counts its runs.
"""

import sys
from datetime import datetime

import redis
from huey import RedisHuey


class Jobs:
    def __init__(self, url: str) -> None:
        self.huey = RedisHuey("jobs", url=url, results=False)
        self.client = redis.Redis.from_url(url)
        self.task = self.huey.task(name="count")(self.count)

    def count(self, number: int, _padding: str) -> None:
        self.client.hincrby("runs", str(number))

    def add_due(self, number: int) -> None:
        """Put a job into the schedule, as a consumer does when it receives one too early."""
        task = self.task.s(number, "x" * 400)
        task.eta = datetime.fromisoformat("2020-01-01")
        self.huey.add_schedule(task)


if __name__ == "__main__":
    # A task's name includes its module, which must not be `__main__` here.
    import huey_jobs

    huey_jobs.Jobs(sys.argv[1]).huey.create_consumer(workers=16, periodic=False).run()
