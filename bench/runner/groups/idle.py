"""The CPU use of an idle cluster with many shards, in percent of a core.

examples:
  bench/run idle target/release/catena --rounds 3
"""

from argparse import Namespace

from runner.arguments import Parser
from runner.cluster import dev
from runner.process import sleep
from runner.report import Rows, note, spread


def add_flags(parser: Parser) -> None:
    parser.number("--shards", 100, "shards")
    parser.number("--rounds", 5, "rounds")
    parser.number("--seconds", 10, "length of a round")


def run(args: Namespace) -> Rows:
    used = []
    with dev(args.binary, shards=args.shards) as cluster:
        # Chains count as idle after five seconds.
        sleep(10)
        for _ in range(args.rounds):
            used.append(cluster.bench(idle=True, seconds=args.seconds)["server_cpu_percent"])
            note(f"{used[-1]}% of a core")
    yield {"shards": args.shards, "cpu_percent": spread(used)}
