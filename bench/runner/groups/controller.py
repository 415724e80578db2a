"""The throughput with automatic scaling at its defaults, against the same cluster without it.

Each load runs on six nodes that start with one shard. The nodes are `saturated` by a quota of a
share of a core each, or `idle` under a fixed rate. The last third of each run is measured. Takes
about 50 minutes, and needs root and version 1 of the `cpu` control group.

The row `turnover` counts the shards after 100 times the live data has passed through, as ascending
keys that expire. It takes 160 s, needs no root, and fails above three times the shards needed.

examples:
  sudo bench/run controller target/release/catena
  sudo bench/run controller target/release/catena --loads orders --nodes saturated
  bench/run controller target/release/catena --loads turnover
"""

import itertools
import math
import statistics
from argparse import Namespace
from contextlib import ExitStack

from runner.arguments import Parser
from runner.cluster import SMALL_NODE_MIB, Cluster, dev
from runner.process import BenchError, sleep
from runner.report import Row, Rows, note
from runner.throttle import Throttle

NODES = 6
LOADS: dict[str, dict[str, object]] = {
    "uniform": {"workload": "put"},
    "zipf": {"workload": "put", "distribution": "zipf"},
    "expiring": {"workload": "expiring"},
    "orders": {"workload": "orders"},
    "moving": {"workload": "moving"},
}
TURNOVER = "turnover"
TURNOVERS, TURNOVER_RATE, TURNOVER_VALUE_BYTES = 100, 2000, 1000
# The size of a row beyond its value: the key, and about 24 bytes.
ROW_OVERHEAD_BYTES = 40
SHARDS_PER_NEEDED_MAX = 3


def add_flags(parser: Parser) -> None:
    parser.names("--loads", [*LOADS, TURNOVER])
    parser.names("--nodes", ["idle", "saturated"])
    parser.number("--seconds", 150, "length of a run", least=3)
    parser.number("--cpu-percent", 15, "share of a core for each saturated node", least=10)
    parser.number("--clients", 1024, "operations in flight")
    parser.number("--rate", 2000, "operations per second on idle nodes")
    parser.number("--needed", 2, "shards that the live data of `turnover` fills")


def measure(args: Namespace, load: str, is_saturated: bool, is_scaling: bool) -> tuple[int, int]:
    """Returns the settled operations per second, and the number of shards at the end."""
    with ExitStack() as stack:
        throttle = stack.enter_context(Throttle(args.cpu_percent)) if is_saturated else None
        budget = f"{NODES * SMALL_NODE_MIB}MiB"
        cluster = stack.enter_context(dev(args.binary, nodes=NODES, memory_budget=budget))
        if throttle is not None:
            throttle.limit(*cluster.pids())
        cluster.run("scaling", "enable" if is_scaling else "disable")
        rate = None if is_saturated else args.rate
        options = dict(clients=args.clients, seconds=args.seconds, rate=rate, timeline=True)
        result = cluster.bench(**LOADS[load], **options)
        if "first_error" in result:
            raise BenchError(f"the load {load} failed: {result['first_error']}")
        settled = statistics.mean(result["timeline"][2 * args.seconds // 3 :])
        return round(settled), len(cluster.run("chain", "list"))


def count_events(cluster: Cluster, action: str) -> int:
    return sum(event["action"] == action for event in cluster.run("events"))


def turnover(args: Namespace) -> Row:
    """Returns the number of shards at the end, and its mean and maximum over the last third."""
    ttl_ms = args.seconds * 1000 // TURNOVERS
    live_bytes = TURNOVER_RATE * ttl_ms // 1000 * (TURNOVER_VALUE_BYTES + ROW_OVERHEAD_BYTES)
    with dev(args.binary, nodes=NODES, memory_budget=f"{NODES * SMALL_NODE_MIB}MiB") as cluster:
        shard_bytes = math.ceil(live_bytes / args.needed)
        cluster.run("scaling", "enable", shard_size_max=shard_bytes, merges="on")
        options = dict(rate=TURNOVER_RATE, value_size=TURNOVER_VALUE_BYTES, seconds=args.seconds)
        load = cluster.start("bench", workload="expiring", ttl=f"{ttl_ms}ms", **options)
        counts = []
        while load.poll() is None:
            counts.append(len(cluster.run("chain", "list")))
            sleep(1, load)
        [result], settled = load.lines(), counts[2 * len(counts) // 3 :]
        return (
            dict(load=TURNOVER, needed=args.needed, shards=counts[-1])
            | dict(ratio=counts[-1] / args.needed, shards_mean=statistics.fmean(settled))
            | dict(shards_max=max(settled), failed=result["errors"] + result["unknown"])
            | dict(splits=count_events(cluster, "split"))
            | dict(merges=count_events(cluster, "merge"), timeline=counts)
        )


def run(args: Namespace) -> Rows:
    for load, nodes in itertools.product([it for it in args.loads if it in LOADS], args.nodes):
        note(f"{load} on {nodes} nodes")
        without, _ = measure(args, load, nodes == "saturated", is_scaling=False)
        rate, shards = measure(args, load, nodes == "saturated", is_scaling=True)
        rates = {"off_ops_per_s": without, "on_ops_per_s": rate, "ratio": rate / max(without, 1)}
        yield {"load": load, "nodes": nodes, **rates, "shards": shards}
    if TURNOVER in args.loads:
        note(f"{TURNOVERS} times the live data")
        yield (row := turnover(args))
        if row["ratio"] > SHARDS_PER_NEEDED_MAX:
            raise BenchError(f"{row['shards']} shards are left, and {args.needed} are needed")
