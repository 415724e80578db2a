"""The time of `catena chain merge` under load, and the longest pause of writes to either shard.

Each round fills the one shard of a new cluster, splits it in the middle, and runs puts of random
keys twice: without a merge, and with one. Both shards are on the same nodes. Every writer soon
sends a put to a paused shard, so the slowest put bounds the pause.

The right shard of `ttl` also has many keys with TTLs. In `ttl-shift`, the clocks of the shards
differ too, so the merge moves each deadline. Fails if a put fails or takes more than 250 ms. Takes
about 3 minutes.

examples:
  bench/run merge target/release/catena
  bench/run merge target/debug/catena --cases plain --keys 10000 --rounds 1 --output json
"""

import time
from argparse import Namespace

from runner.arguments import Parser
from runner.cluster import Cluster, small_dev
from runner.process import BenchError, sleep
from runner.report import Row, Rows, note, spread

WARM_UP_S, MERGE_AT_S = 1, 1
SLOWEST_PUT_MS_MAX = 250
# More than the difference of the clocks that a merge bridges without moving deadlines.
CLOCK_GAP_S = 3


def add_flags(parser: Parser) -> None:
    parser.names("--cases", ["plain", "ttl", "ttl-shift"])
    parser.numbers("--keys", "100000,1000000", "sizes of both shards; the TTL cases use the first")
    parser.number("--ttl-seconds", 4, "time for which keys with TTLs are written")
    parser.number("--rounds", 2, "rounds for each case and size")
    parser.number("--seconds", 4, "length of a run", least=3)
    parser.number("--clients", 64, "concurrent writers")


def delay_left_clock(cluster: Cluster) -> None:
    """Makes shard 1 lose log time: a new head continues from the time of the last record."""
    [left] = [chain for chain in cluster.run("chain", "list") if chain["shard"] == 1]
    head, *others = (member["node"] for member in left["members"])
    sleep(CLOCK_GAP_S)
    for order in ([*others, head], [head, *others]):
        cluster.run("chain", "reorder", 1, *order, yes=True)


def measure(args: Namespace, case: str, keys: int) -> Row:
    options, ttl_keys = dict(keys=keys, clients=args.clients, seconds=args.seconds), 0
    with small_dev(args.binary) as cluster:
        cluster.run("scaling", "disable")
        cluster.preload(keys=keys)
        cluster.run("chain", "split", 1, at=f"bench/{keys // 2:010}", yes=True)
        if case != "plain":
            # These keys follow those that the puts overwrite.
            expiring = dict(workload="expiring", ttl="1h", keys=keys, clients=256)
            ttl_keys = cluster.bench(**expiring, seconds=args.ttl_seconds)["ops"]
        if case == "ttl-shift":
            delay_left_clock(cluster)
        calm, load = cluster.bench(**options), cluster.start("bench", **options)
        sleep(WARM_UP_S + MERGE_AT_S)
        began = time.monotonic()
        cluster.run("chain", "merge", 1, yes=True)
        took = time.monotonic() - began
        if took > args.seconds - MERGE_AT_S - 0.5:
            raise BenchError(f"the merge took {took:.1f} s, too long for the load: raise --seconds")
        [merge] = load.lines()
    return {
        "ttl_keys": ttl_keys,
        "merge_ms": round(took * 1e3),
        "slowest_put_ms": round(merge["max_us"] / 1e3),
        "slowest_put_without_merge_ms": round(calm["max_us"] / 1e3),
        "unknown": calm["unknown"] + merge["unknown"],
        "failed": calm["errors"] + merge["errors"],
    }


def run(args: Namespace) -> Rows:
    faults = []
    for case in args.cases:
        for keys in args.keys if case == "plain" else args.keys[:1]:
            rounds = []
            for _ in range(args.rounds):
                rounds.append(measure(args, case, keys))
                note(f"{case}, {keys:,} keys: merged in {rounds[-1]['merge_ms']} ms")
            counts = {name: sum(it.pop(name) for it in rounds) for name in ("unknown", "failed")}
            spreads = {name: spread(it[name] for it in rounds) for name in rounds[0]}
            yield {"case": case, "keys": keys} | spreads | counts
            if counts["failed"] or counts["unknown"]:
                faults.append(f"{case}: puts failed, which a merge must not cause")
            if spreads["slowest_put_ms"]["max"] > SLOWEST_PUT_MS_MAX:
                faults.append(f"{case}: a put took more than {SLOWEST_PUT_MS_MAX} ms")
    if faults:
        raise BenchError("; ".join(faults))
