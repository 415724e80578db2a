"""Runs Celery's tasks, results, retries and chords on another node."""

import os
import sys

from celery import Celery, chord
from celery.contrib.testing.worker import start_worker


def connect(port):
    url = f"redis://127.0.0.1:{port}/1"
    return Celery(broker=url, backend=url, set_as_current=False)


producer, worker = map(connect, sys.argv[1:])
worker.conf.task_acks_late = True


@worker.task(name="double", bind=True)
def double(task, number):
    if number == 0 and task.request.retries == 0:
        raise task.retry(countdown=0)
    return 2 * number


@worker.task(name="total")
def total(numbers):
    return sum(numbers)


with start_worker(worker, perform_ping_check=False):
    assert producer.send_task("double", [21]).get(disable_sync_subtasks=False) == 42
    parts = [producer.signature("double", [number]) for number in range(5)]
    result = chord(parts, producer.signature("total"), app=producer).delay()
    assert result.get(disable_sync_subtasks=False) == 20
    os.write(1, b"ok\n")
    # A graceful stop takes seconds, and has a time limit.
    os._exit(0)
