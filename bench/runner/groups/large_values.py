"""Redis GETs of a few large values through the listeners, against Valkey.

The values are random, and fit into the row cache.

examples:
  bench/run large-values target/release/catena --valkey valkey-server
  bench/run large-values target/release/catena --kilobytes 300 --clients 64
"""

from argparse import Namespace
from functools import partial

from runner.arguments import Parser, executable
from runner.cluster import dev
from runner.load import LoadProgram, Steps, add_load_flags, interleave
from runner.report import Row, Rows, comparison
from runner.systems import catena, start_redis


def add_flags(parser: Parser) -> None:
    parser.add_argument("--valkey", type=executable, metavar="PATH", help="its server")
    parser.numbers("--kilobytes", "100,1000", "sizes of the values")
    parser.numbers("--clients", "1,16", "connections")
    parser.number("--keys", 20, "values of each size")
    add_load_flags(parser)


def run(args: Namespace) -> Rows:
    with LoadProgram(args) as program:
        cluster = program.enter_context(dev(args.binary))
        systems = [catena(cluster, "resp")]
        systems += [start_redis(cluster, args.valkey, "Valkey")] if args.valkey else []
        steps: Steps = {}
        for size in args.kilobytes:
            values: Row = dict(value_bytes=1000 * size, prefix=f"{size}/", workload="get")
            for system in systems:
                program.fill(system, args.keys, **values)
            for clients in args.clients:
                load = values | dict(keys=args.keys, clients=clients)
                for system in systems:
                    name = f"GET of {size:,} kB, {clients} clients"
                    steps[name, system.name] = partial(program.run, system, load)
        yield from comparison(interleave(steps, args.rounds))
