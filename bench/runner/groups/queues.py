"""Redis's collections and job libraries, against Valkey with two replicas that sync every write.

loads:
  writes    HSET, SADD and ZADD of random keys, and LPUSH and RPOP in turn on one long queue
  reads     HGET, ZRANGE of 10 and LRANGE of 100, of random collections with 100 elements
  handoff   the time from sending a push until a blocked pop on another node has the element
  celery    empty jobs from one producer to a worker with eight processes
  bullmq    empty jobs, enqueued eight at a time, to eight workers in one process

Writes and reads come from 64 clients of one node, and Valkey's writes wait with WAITAOF for all
three disks. In the other loads, Valkey waits for no replica. A ratio is Catena's rate divided by
Valkey's. The libraries need `.ci/install-clients python-clients node-clients`.

WAITAOF can take a second when no other write follows it, which flatters Catena. The writes are
therefore also measured with WAIT, which does not wait for the replicas' disks.

examples:
  bench/run queues target/release/catena --valkey valkey-server
  bench/run queues target/release/catena --loads handoff --seconds 5
"""

import itertools
import random
import socket
import time
from argparse import Namespace
from functools import partial

from runner.arguments import Parser, executable
from runner.cluster import dev
from runner.jobs import LIBRARIES, Jobs, require_libraries
from runner.load import LoadProgram, Steps, add_load_flags, interleave
from runner.process import TIMEOUT_S, BenchError, Scope, host_and_port
from runner.report import Row, Rows, comparison, median, note, ratios
from runner.systems import System, catena, start_redis

CLIENTS, WORKERS = 64, 8
# The collections of each type that are read, and the elements of each.
COLLECTIONS, ELEMENTS = 100, 100
VALUE_BYTES = 100
WRITES = {
    "HSET": "HSET bench/hset/{key} field {value}",
    "SADD": "SADD bench/sadd/{key} {number}",
    "ZADD": "ZADD bench/zadd/{key} {number} {number}",
    "LPUSH and RPOP": "LPUSH bench/queue {value},RPOP bench/queue",
}
READS = {
    "HGET": "HGET bench/hash/{key} 50",
    "ZRANGE of 10": "ZRANGE bench/sorted/{key} 0 9",
    "LRANGE of 100": "LRANGE bench/list/{key} 0 99",
}


def add_flags(parser: Parser) -> None:
    parser.add_argument("--valkey", type=executable, metavar="PATH", help="its server")
    parser.names("--loads", ["writes", "reads", "handoff", "celery", "bullmq"])
    add_load_flags(parser, rounds=3)
    parser.number("--keys", 100_000, "distinct keys of the writes")
    parser.number("--jobs", 1000, "jobs in each round of a library")


def fill(system: System) -> None:
    """Writes the collections that are read, and the backlog of the queue."""
    address = host_and_port(system.endpoints[0])
    with socket.create_connection(address, TIMEOUT_S) as server, server.makefile() as replies:
        for key in range(COLLECTIONS):
            values = [random.randbytes(VALUE_BYTES // 2).hex() for _ in range(ELEMENTS)]
            pairs = " ".join(f"{index} {value}" for index, value in enumerate(values))
            lines = [f"HSET bench/hash/{key} {pairs}", f"ZADD bench/sorted/{key} {pairs}"]
            lines += [f"LPUSH bench/{name} {' '.join(values)}" for name in (f"list/{key}", "queue")]
            for line in lines:
                server.sendall(f"{line}\r\n".encode())
                if not (reply := replies.readline()).startswith(":"):
                    raise BenchError(f"{system.name} did not store a collection: {reply.strip()}")


def commands(args: Namespace, systems: list[System]) -> Rows:
    loads: dict[str, tuple[str, Row]] = {}
    for kind, templates, options in [
        ("reads", READS, {"keys": COLLECTIONS, "wait_replicas": 0}),
        ("writes", WRITES, {"keys": args.keys}),
    ]:
        for name, template in templates.items() if kind in args.loads else ():
            loads[name] = "commands", {"commands": template, "clients": CLIENTS, **options}
    for system in systems if loads else ():
        fill(system)
        system.settle(5)
    if "handoff" in args.loads:
        loads["push to blocked pop"] = "handoff", {"duration_ms": 3000 * args.seconds}
    if loads:
        with LoadProgram(args) as program:
            steps: Steps = {}
            for (name, (task, load)), system in itertools.product(loads.items(), systems):
                steps[name, system.name] = partial(program.run, system, load, task)
                if name in WRITES and system.wait_aof:
                    step = partial(program.run, system, load | {"wait_aof": None}, task)
                    steps[name, f"{system.name} with WAIT"] = step
            yield from comparison(interleave(steps, args.rounds))


def jobs_per_s(jobs: Jobs, count: int) -> float:
    def have_run() -> bool:
        jobs.update()
        if jobs.failed:
            raise jobs.producer.error("could not enqueue a job")
        return len(set(jobs.done)) == jobs.submitted

    began = time.monotonic()
    jobs.submit(count)
    jobs.worker.wait_until(f"running {count} jobs", have_run)
    return count / (time.monotonic() - began)


def library_rates(args: Namespace, library: str, systems: list[System]) -> Rows:
    rates: dict[str, list[float]] = {system.name: [] for system in systems}
    with Scope() as scope:
        # As with Sentinel, all clients use one node.
        nodes = {system.name: system.endpoints[:1] for system in systems}
        queues = {name: Jobs(scope, library, WORKERS, node, node) for name, node in nodes.items()}
        for jobs in queues.values():
            # Starts the workers, and warms them up.
            jobs_per_s(jobs, args.jobs // 4 + 1)
        for turn in range(args.rounds):
            for name in reversed(queues) if turn % 2 else queues:
                rates[name].append(rate := jobs_per_s(queues[name], args.jobs))
                note(f"{turn + 1}/{args.rounds} {library}: {name}: {rate:,.0f} jobs/s")
    for name, own in rates.items():
        ratio = None if name == "Catena" else ratios(rates["Catena"], own)
        yield {"load": library, "system": name, "jobs_per_s": median(own), "ratio": ratio}


def run(args: Namespace) -> Rows:
    require_libraries(libraries := [load for load in args.loads if load in LIBRARIES])
    with dev(args.binary) as cluster:
        systems = [catena(cluster, "resp")]
        systems += [start_redis(cluster, args.valkey, "Valkey")] if args.valkey else []
        yield from commands(args, systems)
        for library in libraries:
            yield from library_rates(args, library, systems)
