"""The time of `catena chain split` under load, and the longest pause of writes to either half.

Each round fills the one shard of a new cluster, and runs puts of random keys twice: without a
split, and with a split at the median. Every writer soon sends a put to a paused half, so the
slowest put bounds the pause. Fails if a put fails.

examples:
  bench/run split target/release/catena
  bench/run split target/debug/catena --keys 10000 --rounds 1 --output json
"""

import time
from argparse import Namespace

from runner.arguments import Parser
from runner.cluster import small_dev
from runner.process import BenchError, sleep
from runner.report import Row, Rows, note, spread

WARM_UP_S, SPLIT_AT_S = 1, 1


def add_flags(parser: Parser) -> None:
    parser.numbers("--keys", "100000,1000000", "sizes of the shard")
    parser.number("--rounds", 3, "rounds for each size")
    parser.number("--seconds", 4, "length of a run", least=3)
    parser.number("--clients", 64, "concurrent writers")


def measure(args: Namespace, keys: int) -> Row:
    options = dict(keys=keys, clients=args.clients, seconds=args.seconds)
    with small_dev(args.binary) as cluster:
        cluster.preload(keys=keys)
        calm, load = cluster.bench(**options), cluster.start("bench", **options)
        sleep(WARM_UP_S + SPLIT_AT_S)
        began = time.monotonic()
        cluster.run("chain", "split", 1, "--yes")
        took = time.monotonic() - began
        if took > args.seconds - SPLIT_AT_S - 1:
            raise BenchError(f"the split took {took:.1f} s, too long for the load: raise --seconds")
        [split] = load.lines()
    return {
        "split_ms": round(took * 1e3),
        "slowest_put_ms": round(split["max_us"] / 1e3),
        "slowest_put_without_split_ms": round(calm["max_us"] / 1e3),
        "failed": sum(it["errors"] + it["unknown"] for it in (calm, split)),
    }


def run(args: Namespace) -> Rows:
    rounds: dict[int, list[Row]] = {keys: [] for keys in args.keys}
    for keys in list(rounds) * args.rounds:
        rounds[keys].append(measure(args, keys))
        note(f"{keys:,} keys: split in {rounds[keys][-1]['split_ms']} ms")
    for keys, own in rounds.items():
        times = {name: spread(it[name] for it in own) for name in own[0] if name != "failed"}
        yield {"keys": keys} | times | {"failed": sum(it["failed"] for it in own)}
    if any(it["failed"] for own in rounds.values() for it in own):
        raise BenchError("puts failed, which a split must not cause")
