"""RQ's producer and worker. bench/runner/jobs.py describes the arguments and the output."""

import sys

from redis import Redis, RedisError, Sentinel
from rq import Queue, Retry, SimpleWorker

# One worker falls behind its producer even with empty jobs.
role, _workers, _job_ms, *ports = sys.argv[1:]
servers = [("127.0.0.1", int(port)) for port in ports]
connection = Sentinel(servers).master_for("catena") if len(servers) > 1 else Redis(*servers[0])
# With several queues, a worker would fetch with a plain pop.
queue = Queue(connection=connection, default_timeout=10)

if role == "work":
    # By default, a worker looks for abandoned jobs every ten minutes.
    worker = SimpleWorker([queue], connection=connection, maintenance_interval=2, worker_ttl=17)
    worker.work(logging_level="WARNING")
else:
    for number in map(int, sys.stdin):
        try:
            # Without a retry, an abandoned job would stay in the registry of failed jobs.
            queue.enqueue("os.write", 1, b"done %d\n" % number, retry=Retry(max=3))
            print("confirmed", number, flush=True)
        except RedisError as error:
            print("failed", number, repr(error), flush=True)
