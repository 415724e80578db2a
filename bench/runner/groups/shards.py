"""The puts of a cluster with many shards divided by those with one.

Three shards also have three heads, but hardly any cost per shard.

examples:
  bench/run shards target/release/catena --clients 1024
"""

from argparse import Namespace

from runner.arguments import Parser
from runner.cluster import dev
from runner.report import Rows, note, ratios


def add_flags(parser: Parser) -> None:
    parser.numbers("--shards", "3,64", "numbers of shards to compare with one")
    parser.number("--rounds", 5, "rounds")
    parser.number("--seconds", 3, "length of a run")
    parser.number("--clients", 256, "concurrent writers")


def run(args: Namespace) -> Rows:
    load = dict(clients=args.clients, connections=8, spread=True, seconds=args.seconds)
    rates: dict[int, list[float]] = {shards: [] for shards in (1, *args.shards)}
    for shards in list(rates) * args.rounds:
        with dev(args.binary, shards=shards) as cluster:
            rates[shards].append(cluster.bench(workload="put", **load)["ops_per_s"])
        note(f"shards {shards}: {rates[shards][-1]} puts/s")
    for shards in args.shards:
        yield {"shards": shards, "put_ratio": ratios(rates[shards], rates[1])}
