"""The time from `kill -9` of a node with 1 GiB of data until it is in sync again.

examples:
  bench/run restart target/release/catena --rounds 3
"""

import os
import signal
import time
from argparse import Namespace

from runner.arguments import Parser
from runner.cluster import Cluster, dev
from runner.process import TIMEOUT_S, BenchError, seconds_until, sleep
from runner.report import Rows, note, spread


def add_flags(parser: Parser) -> None:
    parser.number("--keys", 1 << 20, "keys, with values of 1 KiB")
    parser.number("--rounds", 5, "restarts")


def is_complete(cluster: Cluster) -> bool:
    status = cluster.status()
    states = [it["state"] for it in status["nodes"] + status["chains"]]
    in_sync = [it["in_sync"] for chain in status["chains"] for it in chain["members"]]
    return states == ["up", "up", "up", "healthy"] and in_sync == [True] * 3


def run(args: Namespace) -> Rows:
    times = []
    with dev(args.binary, supervise=True) as cluster:
        cluster.preload(keys=args.keys, value_size=1024)
        for _ in range(args.rounds):
            # The masters exclude one node in ten seconds, and hold back one that comes and goes.
            sleep(10)
            # The oldest process, so that the nodes take turns.
            pid, began = min(cluster.pids()), time.monotonic()
            os.kill(pid, signal.SIGKILL)
            sleep(0.2)
            if seconds_until(lambda: is_complete(cluster), TIMEOUT_S, 0.1) is None:
                raise BenchError(f"the node is not in sync after {TIMEOUT_S} s: {cluster.status()}")
            times.append(time.monotonic() - began)
            note(f"in sync after {times[-1]:.2f} s")
    yield {"keys": args.keys, "in_sync_s": spread(times)}
