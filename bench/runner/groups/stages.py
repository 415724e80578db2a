"""The CPU time of each serial stage of a node for a put of a new key, while compaction runs.

One node takes puts of random keys out of 100 million. The first of two rounds only fills it.
The busiest thread is the node's ceiling on any number of cores.

examples:
  bench/run stages target/release/catena
  bench/run stages target/release/catena --loads json --seconds 120
"""

import re
import urllib.request
from argparse import Namespace

from runner.arguments import Parser
from runner.cluster import Cluster, dev
from runner.process import TIMEOUT_S
from runner.report import Row, Rows, note

LOADS: dict[str, Row] = {
    "small": dict(value_size=100),
    "json": dict(value_size=1024, values="json"),
}
SAMPLE = re.compile(r'^catena_stage_cpu_seconds_total\{.*thread="(\w+)".*\} (\S+)$', re.MULTILINE)


def add_flags(parser: Parser) -> None:
    parser.names("--loads", LOADS)
    parser.number("--seconds", 45, "length of each of the two rounds")


def thread_seconds(cluster: Cluster) -> dict[str, float]:
    url = f"http://{cluster.ready()['nodes'][0]['http']}/metrics"
    with urllib.request.urlopen(url, timeout=TIMEOUT_S) as page:
        samples = SAMPLE.findall(page.read().decode())
    threads = dict.fromkeys((thread for thread, _ in samples), 0.0)
    for thread, seconds in samples:
        threads[thread] += float(seconds)
    return threads


def run(args: Namespace) -> Rows:
    for name in args.loads:
        puts = LOADS[name] | dict(workload="put", clients=1024, keys=10**8, seconds=args.seconds)
        with dev(args.binary, nodes=1, masters=0) as cluster:
            note(f"{name}: filling the node")
            cluster.bench(**puts, seed=1)
            before, position = thread_seconds(cluster), cluster.commit_seq()
            rate = cluster.bench(**puts, seed=2)["ops_per_s"]
            after, keys = thread_seconds(cluster), cluster.commit_seq()
        costs = {it: (after[it] - before[it]) * 1e6 / (keys - position) for it in after}
        yield {
            "load": name,
            "keys": keys,
            "puts_per_s": rate,
            **{f"{thread}_us": round(cost, 2) for thread, cost in costs.items()},
            "ceiling_per_s": int(round(1e6 / max(costs.values()), -3)),
        }
