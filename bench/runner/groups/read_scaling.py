"""The gets at all members of a chain divided by those at its tail, with 0.12 cores per member.

Needs root and version 1 of the `cpu` control group.

examples:
  sudo bench/run read-scaling target/release/catena --members 5
"""

from argparse import Namespace

from runner.arguments import Parser
from runner.cluster import dev
from runner.report import Rows, note, ratios, spread
from runner.throttle import Throttle


def add_flags(parser: Parser) -> None:
    parser.number("--members", 3, "members of the chain")
    parser.number("--rounds", 5, "rounds")
    parser.number("--seconds", 3, "length of a run")
    parser.number("--clients", 256, "concurrent readers")


def run(args: Namespace) -> Rows:
    load = dict(workload="get", clients=args.clients, keys=10_000, seconds=args.seconds)
    size, tail, every, cores = args.members, [], [], []
    with Throttle(12) as throttle, dev(args.binary, nodes=size, replicas=size) as cluster:
        cluster.bench(**load)
        throttle.limit(*cluster.pids())
        for _ in range(args.rounds):
            tail.append(cluster.bench(no_preload=True, read_from="tail", **load)["ops_per_s"])
            result = cluster.bench(no_preload=True, read_from="any", **load)
            every.append(result["ops_per_s"])
            cores.append(every[-1] * result["client_cpu_us_per_op"] / 1e6)
            note(f"{tail[-1]} gets/s at the tail, {every[-1]} at all members")
    yield {"members": size, "get_ratio": ratios(every, tail), "client_cores": spread(cores)}
