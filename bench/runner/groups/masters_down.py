"""A cluster whose masters were all killed, against one whose masters run.

Each run has new clients, which must learn their routes from the nodes.

examples:
  bench/run masters-down target/release/catena
"""

import os
import signal
from argparse import Namespace
from functools import partial

from runner.arguments import Parser
from runner.cluster import dev
from runner.load import LoadProgram, Steps, add_load_flags, interleave, shared
from runner.report import Row, Rows, comparison
from runner.systems import catena


def add_flags(parser: Parser) -> None:
    parser.number("--clients", 256, "concurrent clients, on shared connections")
    parser.number("--keys", 100_000, "keys")
    add_load_flags(parser)


def run(args: Namespace) -> Rows:
    with LoadProgram(args) as program:
        down, up = (program.enter_context(dev(args.binary)) for _ in range(2))
        systems = [catena(down, name="Catena, no masters"), catena(up, name="Catena")]
        for pid in down.pids("masters"):
            os.kill(pid, signal.SIGKILL)
            systems[0].pids.remove(pid)
        for system in systems:
            program.fill(system, args.keys)
        for workload in "get", "put":
            load: Row = dict(workload=workload, clients=args.clients, keys=args.keys)
            steps: Steps = {
                (workload, system.name): partial(
                    program.run, system, load | shared(system, workload)
                )
                for system in systems
            }
            yield from comparison(interleave(steps, args.rounds))
