"""A short run of each common load, from which `packaging/optimize` takes its profile.

The compiler optimizes code that no load has run for size. So the loads cover all three protocols,
TLS, several shards, and data that exceeds the caches.

examples:
  bench/run train target/release/catena
  bench/run train target/release/catena --seconds 1 --output json
"""

from argparse import Namespace

from runner.arguments import Parser
from runner.cluster import Cluster, dev
from runner.groups.queues import WRITES
from runner.load import SHARED_CONNECTIONS, LoadProgram, add_load_flags
from runner.report import Row, Rows, note
from runner.systems import catena

KEYS = 20_000
SHARED: Row = {"clients": 256, "connections": SHARED_CONNECTIONS}
SEPARATE: Row = {"clients": 128, "own_connections": True}
SMALL: list[Row] = [
    {"workload": workload, "keys": KEYS} | clients
    for workload in ("put", "get")
    for clients in (SHARED, SEPARATE, {"clients": 1})
]
MIXED: list[Row] = [
    {"workload": workload, "keys": KEYS} for workload in ("ycsb-a", "ycsb-e", "expiring", "orders")
]
UNCACHED: list[Row] = [
    SHARED | {"workload": workload, "keys": 300_000, "values": "json", "value_size": 400}
    for workload in ("get", "put", "scan")
]
LARGE: Row = {"workload": "mix", "keys": 500, "value_size": 64 << 10}
# The flags of each cluster, and its loads for `catena bench`.
CLUSTERS: dict[str, tuple[Row, list[Row]]] = {
    "one shard": ({}, [*SMALL, *MIXED]),
    "many shards": ({"shards": 32}, [load | {"spread": True} for load in SMALL + MIXED]),
    "little memory": ({"memory_budget": "384MiB"}, [*UNCACHED, LARGE]),
    "secured": ({"secure": True}, SMALL),
}
# The protocol, task and options of each load for the listeners.
LISTENER_LOADS: list[tuple[str, str, Row]] = [
    *(
        (protocol, "workload", {"workload": workload, "pool": pool})
        for protocol in ("resp", "etcd")
        for workload in ("put", "get")
        for pool in (None, SHARED_CONNECTIONS)
    ),
    ("resp", "commands", {"commands": ",".join(WRITES.values())}),
    ("resp", "commands", {"commands": "HSET bench/hash a {value}" + 9 * ",HGET bench/hash a"}),
    ("resp", "commands", {"commands": "ZADD bench/z 1 {key}" + 9 * ",ZRANGE bench/z 0 9"}),
    ("resp", "commands", {"commands": "INCR bench/counter"}),
    ("resp", "script", {"clients": 1}),
    ("resp", "handoff", {"clients": 1}),
    ("etcd", "update", {}),
    ("etcd", "watch", {}),
    ("sdk", "transfer", {}),
]


def add_flags(parser: Parser) -> None:
    add_load_flags(parser, rounds=1, seconds=2)


def result_of(cluster: str, load: Row, result: Row) -> Row:
    text = " ".join(f"{name}={value}" for name, value in load.items())[:80]
    note(f"{cluster}: {text}")
    return {"cluster": cluster, "load": text, "ops_per_s": result["ops_per_s"]}


def listeners(program: LoadProgram, cluster: Cluster) -> Rows:
    for protocol in ("resp", "etcd"):
        program.fill(catena(cluster, protocol), KEYS)
    program.fill(catena(cluster), KEYS, "open-accounts")
    for protocol, task, options in LISTENER_LOADS:
        load = {"clients": 128, "keys": KEYS} | options
        result = program.run(catena(cluster, protocol), load, task)
        yield result_of("listeners", {protocol: task} | options, result)


def run(args: Namespace) -> Rows:
    with LoadProgram(args) as program:
        for _ in range(args.rounds):
            for name, (options, loads) in CLUSTERS.items():
                with dev(args.binary, **options) as cluster:
                    for load in loads:
                        yield result_of(name, load, cluster.bench(seconds=args.seconds, **load))
            with dev(args.binary, split_keys="bench/0004/") as cluster:
                yield from listeners(program, cluster)
