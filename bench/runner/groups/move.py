"""The puts while replicas move between saturated nodes, divided by those before the move.

Each node is held to the same share of a core. Each round gets a new cluster with one shard, and
moves its members to empty nodes, one after the other. The rate just after the moves shows whether
they have left work behind. Needs root and version 1 of the `cpu` control group.

examples:
  sudo bench/run move target/release/catena
  sudo bench/run move target/release/catena --rounds 1 --members 1 --keys 1000000
"""

import re
import time
import urllib.request
from argparse import Namespace
from collections.abc import Callable

from runner.arguments import Parser
from runner.cluster import SMALL_NODE_MIB, Cluster, dev
from runner.process import TIMEOUT_S, BenchError, sleep
from runner.report import Row, Rows, note, ratios, spread
from runner.throttle import Throttle

MEMBERS = 3
WARM_UP_S = 2
# Time after which a move counts as stuck.
MOVE_S_MAX = 5 * TIMEOUT_S


def add_flags(parser: Parser) -> None:
    parser.number("--rounds", 5, "rounds")
    parser.number("--members", MEMBERS, "members to move")
    parser.number("--cpu-percent", 15, "share of a core for each node", least=10)
    # Flushes and compactions make the rate of a throttled node swing within this time.
    parser.number("--seconds", 15, "length of the measurements before and after the moves")
    parser.number("--age-seconds", 5, "time of unthrottled puts, which lengthen the log")
    parser.number("--clients", 4096, "puts in flight")
    parser.number("--keys", 100_000, "distinct keys")


def committed(cluster: Cluster) -> float:
    """Returns the shard's commit point, which each put raises by one."""
    points: list[str] = []
    for node in cluster.ready()["nodes"]:
        with urllib.request.urlopen(f"http://{node['http']}/metrics", timeout=TIMEOUT_S) as page:
            points += re.findall(r"(?m)^catena_replica_commit_seq\S* (\S+)$", page.read().decode())
    return max(map(float, points))


def measure(args: Namespace, cluster: Cluster, throttle: Throttle) -> Row:
    cluster.preload(keys=args.keys)
    options = dict(workload="put", keys=args.keys, clients=args.clients)
    cluster.bench(seconds=args.age_seconds, **options)
    members = [member["node"] for member in cluster.run("chain", "list")[0]["members"]]
    spares = [node["id"] for node in cluster.ready()["nodes"] if node["id"] not in members]
    throttle.limit(*cluster.pids())
    # The end of the cluster stops the load.
    load = cluster.start("bench", seconds=(MEMBERS + 1) * MOVE_S_MAX + 2 * args.seconds, **options)
    sleep(WARM_UP_S, load)

    def move() -> None:
        for member, spare in zip(members, spares, strict=False):
            cluster.run("chain", "move", 1, member, spare, yes=True, wait_timeout=f"{MOVE_S_MAX}s")

    def wait() -> None:
        sleep(args.seconds, load)

    phases: dict[str, Callable[[], None]] = {"before": wait, "during": move, "after": wait}
    row: Row = {}
    first, began = committed(cluster), time.monotonic()
    for name, phase in phases.items():
        phase()
        load.check_running()
        last, ended = committed(cluster), time.monotonic()
        row |= {name: (last - first) / (ended - began), f"{name}_s": ended - began}
        first, began = last, ended
    return row


def run(args: Namespace) -> Rows:
    if args.members > MEMBERS or args.cpu_percent > 100:
        raise BenchError(f"pass at most {MEMBERS} to --members, and at most 100 to --cpu-percent")
    nodes = MEMBERS + args.members
    size = dict(nodes=nodes, memory_budget=f"{nodes * SMALL_NODE_MIB}MiB")
    rounds: list[Row] = []
    for _ in range(args.rounds):
        with Throttle(args.cpu_percent) as throttle, dev(args.binary, "", **size) as cluster:
            rounds.append(row := measure(args, cluster, throttle))
        rates = ", ".join(f"{row[name]:.0f} {name}" for name in ("before", "during", "after"))
        note(f"puts/s: {rates}; the moves took {row['during_s']:.1f} s")
    before = [row["before"] for row in rounds]
    yield {
        "puts_per_s_before": spread(before),
        "ratio_during": ratios((row["during"] for row in rounds), before),
        "ratio_after": ratios((row["after"] for row in rounds), before),
        "moves_s": spread(row["during_s"] for row in rounds),
    }
