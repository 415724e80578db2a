"""Whether overload makes the masters remove a member that no move has replaced. Fails if so.

Each load gets a new cluster:
  values    128 writers of 1 MB values
  watchers  400 watchers of every write
  moves     nodes with 0.15 cores each that copy replicas; needs root and version 1 of the `cpu`
            control group

examples:
  sudo bench/run saturate target/release/catena
  bench/run saturate target/release/catena --loads values,watchers --seconds 60
"""

import itertools
import json
from argparse import Namespace
from contextlib import nullcontext

from runner.arguments import Parser
from runner.cluster import Cluster, dev
from runner.process import BenchError, require, sleep
from runner.report import Row, Rows, note
from runner.throttle import Throttle

LOADS = {
    "values": dict(clients=128, value_size=1_000_000, keys=200),
    "watchers": dict(value_size=10_000, keys=1000),
    "moves": dict(clients=1024, spread=True, value_size=1000),
}


def add_flags(parser: Parser) -> None:
    parser.names("--loads", LOADS)
    parser.number("--seconds", 600, "length of each load")
    parser.number("--watchers", 400, "watchers")
    parser.number("--keys", 100_000, "keys of the load `moves`")


def saturate(args: Namespace, cluster: Cluster, name: str, throttle: Throttle | None) -> Row:
    recorder = cluster.start("events", follow=True, timeout="60s")
    options = LOADS[name]
    for _ in range(args.watchers if name == "watchers" else 0):
        # At normal priority, the watchers would leave the nodes a hundredth of the machine.
        watch = ["chrt", "--idle", 0, args.binary, "watch", "--prefix=bench/", "--timeout=30s"]
        cluster.spawn(*watch, env=cluster.env, discard_output=True)
    if throttle:
        options = options | {"keys": args.keys}
        cluster.preload(spread=True, value_size=1000, keys=args.keys)
        throttle.limit(*cluster.pids())
    load = cluster.start("bench", seconds=args.seconds, timeout="30s", **options)
    moves = itertools.cycle(itertools.product((1, 2, 3, 4), (["drain", "--yes"], ["undrain"])))
    while throttle and load.poll() is None:
        node, words = next(moves)
        sleep(None, load, cluster.start("node", *words, node, timeout="30s"))
    [result] = load.lines()
    # A recorder that has ended may have missed a removal.
    recorder.check_running()
    events = map(json.loads, recorder.out.read_text().split("\n")[:-1])
    left = [event for event in events if event["action"] == "remove-member"]
    removals = [event for event in left if event["controller"] == "membership"]
    row = {"load": name, "puts_per_s": result["ops_per_s"], "errors": result["errors"]}
    return row | {"moved": len(left) - len(removals), "removed": len(removals), "events": removals}


def run(args: Namespace) -> Rows:
    require("chrt", "util-linux")
    removals = []
    with Throttle(15, period_us=100_000) if "moves" in args.loads else nullcontext() as throttle:
        for name in args.loads:
            note(f"{name}, for {args.seconds} s")
            size, limits = (4, throttle) if name == "moves" else (None, None)
            with dev(args.binary, nodes=size, shards=size) as cluster:
                yield (row := saturate(args, cluster, name, limits))
            removals += [f"\n  {name}: {it['subject']}: {it['cause']}" for it in row["events"]]
    if removals:
        raise BenchError("the masters removed members that no move replaced:" + "".join(removals))
