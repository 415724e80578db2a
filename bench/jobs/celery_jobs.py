"""Celery's producer and worker. bench/runner/jobs.py describes the arguments and the output."""

import os
import sys
import time

from celery import Celery

role, workers, job_ms, *ports = sys.argv[1:]
scheme = "sentinel" if len(ports) > 1 else "redis"
app = Celery("jobs", broker=";".join(f"{scheme}://127.0.0.1:{port}" for port in ports))
app.conf.task_acks_late = True
app.conf.broker_transport_options = {
    "master_name": "catena",
    # By default, a job that was never acknowledged runs again after an hour.
    "visibility_timeout": 10,
    "unacked_mutex_expire": 10,
    "unacked_restore_throttle": 1,
}


def report(number: int) -> None:
    time.sleep(int(job_ms) / 1000)
    os.write(1, b"done %d\n" % number)


task = app.task(report, name="report")

if role == "work":
    app.worker_main(["--quiet", "worker", "--concurrency", workers])
else:
    for number in map(int, sys.stdin):
        try:
            task.delay(number)
            print("confirmed", number, flush=True)
        except Exception as error:
            print("failed", number, repr(error), flush=True)
