"""Puts of evenly spread keys to a cluster with many shards, against a cluster with one.

Three shards also have three heads, but hardly any cost per shard.

examples:
  bench/run shards target/release/catena
  bench/run shards target/release/catena --shards 3 --clients 256
"""

from argparse import Namespace
from functools import partial

from runner.arguments import Parser
from runner.cluster import dev
from runner.load import LONG_WARM_UP_MS, LoadProgram, Steps, add_load_flags, interleave, shared
from runner.report import Row, Rows, comparison
from runner.systems import catena

# The longest wait for one cluster's compaction before the other is measured.
SETTLE_S = 1


def add_flags(parser: Parser) -> None:
    parser.number("--shards", 64, "shards to compare with one", least=2)
    parser.numbers("--clients", "1024,256", "concurrent writers, on shared connections")
    add_load_flags(parser)


def run(args: Namespace) -> Rows:
    with LoadProgram(args) as program:
        many = program.enter_context(dev(args.binary, shards=args.shards))
        one = program.enter_context(dev(args.binary))
        systems = [
            catena(many, name=f"Catena, {args.shards} shards"),
            catena(one, name="Catena, 1 shard"),
        ]
        steps: Steps = {}
        for clients in args.clients:
            load: Row = dict(clients=clients, spread=True, warm_up_ms=LONG_WARM_UP_MS)
            for system in systems:
                step = partial(program.run, system, load | shared(system, "put"), settle_s=SETTLE_S)
                steps[f"put, {clients:,} clients", system.name] = step
        yield from comparison(interleave(steps, args.rounds))
