"""Runs RQ's jobs, results, dependencies and failures, with the worker on another node."""

import sys
import time
from multiprocessing import get_context

from redis import Redis
from rq import Queue, Worker

first, second = (Redis("127.0.0.1", int(port), db=2, socket_timeout=None) for port in sys.argv[1:])
queue = Queue(connection=first)
product = queue.enqueue("operator.mul", 6, 7)
dependent = queue.enqueue("operator.mul", "ab", 10_000, depends_on=product)
failing = queue.enqueue("operator.truediv", 1, 0)
assert queue.job_ids == [product.id, failing.id]


def work():
    Worker([queue.name], connection=second).work(logging_level="CRITICAL")


worker = get_context("fork").Process(target=work)
worker.start()
try:
    # The dependent job runs last.
    while not dependent.is_finished:
        assert worker.is_alive()
        time.sleep(0.05)
finally:
    # A graceful stop can wait a minute for the worker's pub/sub thread, also with Redis.
    worker.kill()

assert product.return_value() == 42
assert dependent.return_value() == "ab" * 10_000
assert "ZeroDivisionError" in failing.latest_result().exc_string
assert queue.failed_job_registry.get_job_ids() == [failing.id]
assert (queue.count, queue.finished_job_registry.count) == (0, 2)
print("ok")
