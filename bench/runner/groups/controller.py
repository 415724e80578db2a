"""The throughput with automatic scaling at its defaults, against the same cluster without it.

Each load runs on six nodes that start with one shard. The nodes are `saturated` by a quota of a
share of a core each, or `idle` under a fixed rate. The last third of each run is measured. Takes
about 50 minutes, and needs root and version 1 of the `cpu` control group.

examples:
  sudo bench/run controller target/release/catena
  sudo bench/run controller target/release/catena --loads orders --nodes saturated
"""

import itertools
import statistics
from argparse import Namespace
from contextlib import ExitStack

from runner.arguments import Parser
from runner.cluster import SMALL_NODE_MIB, dev
from runner.process import BenchError
from runner.report import Rows, note
from runner.throttle import Throttle

NODES = 6
LOADS: dict[str, dict[str, object]] = {
    "uniform": {"workload": "put"},
    "zipf": {"workload": "put", "distribution": "zipf"},
    "expiring": {"workload": "expiring"},
    "orders": {"workload": "orders"},
    "moving": {"workload": "moving"},
}


def add_flags(parser: Parser) -> None:
    parser.names("--loads", LOADS)
    parser.names("--nodes", ["idle", "saturated"])
    parser.number("--seconds", 150, "length of a run", least=3)
    parser.number("--cpu-percent", 15, "share of a core for each saturated node", least=10)
    parser.number("--clients", 1024, "operations in flight")
    parser.number("--rate", 2000, "operations per second on idle nodes")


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


def run(args: Namespace) -> Rows:
    for load, nodes in itertools.product(args.loads, args.nodes):
        note(f"{load} on {nodes} nodes")
        without, _ = measure(args, load, nodes == "saturated", is_scaling=False)
        rate, shards = measure(args, load, nodes == "saturated", is_scaling=True)
        rates = {"off_ops_per_s": without, "on_ops_per_s": rate, "ratio": rate / max(without, 1)}
        yield {"load": load, "nodes": nodes, **rates, "shards": shards}
