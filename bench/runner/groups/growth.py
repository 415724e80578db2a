"""Rates and memory as shards, members, clients, value size and keys grow, one at a time.

The base is three nodes, one shard, 100,000 keys of 100 bytes, and 256 clients on 8 connections.
Each point is the round with the median rate. All curves take about 15 minutes.

examples:
  bench/run growth target/release/catena --curves shards,clients
  bench/run growth target/release/catena --points 2 --rounds 1 --seconds 1
"""

from argparse import Namespace
from contextlib import ExitStack

from runner.arguments import Parser
from runner.cluster import Cluster, dev
from runner.report import Row, Rows, note

# The points of each curve, with the flags of `catena dev` and of `catena bench`.
CURVES: dict[str, list[tuple[int, Row, Row]]] = {
    "shards": [(n, dict(shards=n), dict(spread=True)) for n in (1, 4, 16, 64, 256, 1000)],
    "members": [(n, dict(nodes=n, replicas=n), {}) for n in (1, 2, 3, 5, 7)],
    "clients": [(n, {}, dict(clients=n)) for n in (1, 4, 16, 64, 256, 1000)],
    "bytes": [
        (n, {}, dict(clients=64, value_size=n, keys=min(10_000, 10**8 // n)))
        for n in (16, 100, 1000, 10_000, 100_000, 1_000_000)
    ],
    "keys": [(n, {}, dict(value_size=16, keys=n)) for n in (10**5, 10**6, 10**7)],
}


def add_flags(parser: Parser) -> None:
    parser.names("--curves", CURVES)
    parser.number("--points", None, "measure only the first N points of each curve")
    parser.number("--rounds", 3, "rounds of each point")
    parser.number("--seconds", 2, "length of a round")


def measure(args: Namespace, cluster: Cluster, load: Row) -> Row:
    load = dict(clients=256, connections=8, seconds=args.seconds) | load
    row: Row = {}
    for workload in ("get", "put"):
        preloads = [None] + [True] * (args.rounds - 1)
        runs = [cluster.bench(workload=workload, no_preload=it, **load) for it in preloads]
        middle = sorted(runs, key=lambda it: it["ops_per_s"])[(args.rounds - 1) // 2]
        row |= {f"{workload}s_per_s": middle["ops_per_s"], f"{workload}_p50_us": middle["p50_us"]}
    return row | {"node_peak_mib": runs[-1]["server_memory_peak_mib"]}


def run(args: Namespace) -> Rows:
    for curve in args.curves:
        with ExitStack() as stack:
            for index, (point, options, load) in enumerate(CURVES[curve][: args.points]):
                note(f"{curve}: {point:,}")
                if index == 0 or curve != "clients":
                    stack.close()
                    cluster = stack.enter_context(dev(args.binary, **options))
                yield {curve: point} | measure(args, cluster, load)
