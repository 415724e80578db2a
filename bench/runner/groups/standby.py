"""A standby's lag, its rate of catching up, its first load, and the time of its promotion.

The store is a directory, and `backup_interval` is 1 s. The lag is sampled from `catena status`, at
a quarter of the primary's highest rate of puts. To catch up, the follower is stopped during a load
at the highest rate, and started once the primary is idle. The first load, a restore and an import
each get the same rows and a new cluster, after the primary has stopped.

examples:
  bench/run standby target/release/catena
  bench/run standby target/release/catena --keys 10000 --seconds 3 --lag-seconds 5
"""

import json
import math
import time
from argparse import Namespace
from contextlib import AbstractContextManager
from pathlib import Path

from runner.arguments import Parser
from runner.cluster import Cluster, dev
from runner.groups.restore import wait_for_backup
from runner.process import TIMEOUT_S, BenchError, Process, Scope, seconds_until, sleep
from runner.report import Row, Rows, median, note, rounded

LOAD_TIMEOUT_S = 3600
# Each sample starts a process, which takes CPU time from both clusters.
SAMPLE_PAUSE_S = 0.1


def add_flags(parser: Parser) -> None:
    parser.names("--parts", ["follow", "load"])
    parser.numbers("--keys", "1000000,10000000", "keys to load; puts go to the first number")
    parser.number("--nodes", 1, "nodes of each cluster; more on one machine measure its disk")
    parser.number("--clients", 1024, "clients that put")
    parser.number("--seconds", 10, "length of a run at the highest rate")
    parser.number("--lag-seconds", 60, "length of the run in which the lag is sampled")


def new_cluster(args: Namespace, store: Path | None = None) -> AbstractContextManager[Cluster]:
    backup: Row = dict(backup_store=store, backup_interval="1s") if store else {}
    return dev(args.binary, nodes=args.nodes, masters=1, **backup)


def events(follower: Process) -> list[str]:
    """Returns the phases so far, without a line that is not complete yet."""
    follower.check_running()
    return [json.loads(line)["event"] for line in follower.out.read_text().split("\n")[:-1]]


def load(standby: Cluster, store: Path) -> Process:
    """Starts a follower, and waits for its first load."""
    follower = standby.start("standby", "follow", store)
    if seconds_until(lambda: "loaded" in events(follower), LOAD_TIMEOUT_S, 0.01) is None:
        raise follower.error(f"has not loaded the backup after {LOAD_TIMEOUT_S} s: lower --keys")
    return follower


def cut_s(standby: Cluster, follower: Process) -> float | None:
    """Returns the Unix time of the primary's state that the standby has."""
    follower.check_running()
    cut_ms = standby.status().get("standby", {}).get("cut_ms")
    return cut_ms / 1e3 if cut_ms else None


def wait_for_cut(standby: Cluster, follower: Process, unix_s: float) -> None:
    def is_reached() -> bool:
        return (cut_s(standby, follower) or 0) >= unix_s

    if seconds_until(is_reached, LOAD_TIMEOUT_S, SAMPLE_PAUSE_S) is None:
        raise follower.error(f"has not caught up after {LOAD_TIMEOUT_S} s")


def lags_s(standby: Cluster, follower: Process, writers: Process) -> list[float]:
    """Samples the lag until the writers end. While the cut is unknown, the last one counts."""
    lags, cut = [], cut_s(standby, follower)
    while writers.poll() is None:
        if cut := cut_s(standby, follower) or cut:
            lags.append(time.time() - cut)
        sleep(SAMPLE_PAUSE_S, writers)
    if not lags:
        raise writers.error("ended before the standby reported a cut")
    return sorted(lags)


def follow(args: Namespace, store: Path) -> Rows:
    puts: Row = dict(workload="put", clients=args.clients, keys=args.keys[0])
    with new_cluster(args, store) as primary, new_cluster(args) as standby:
        highest = primary.bench(**puts, seconds=args.seconds)["ops_per_s"]
        note(f"the primary takes {highest:,.0f} puts/s")
        wait_for_backup(primary, store)
        follower = load(standby, store)
        wait_for_cut(standby, follower, time.time())

        rate = math.ceil(highest / 4)
        writers = primary.start("bench", **puts, rate=rate, seconds=args.lag_seconds)
        lags = lags_s(standby, follower, writers)
        yield {
            "highest_puts_per_s": highest,
            "puts_per_s": writers.lines()[0]["ops_per_s"],
            "samples": len(lags),
            "lag_p50_s": median(lags),
            "lag_p99_s": rounded(lags[math.ceil(0.99 * len(lags)) - 1], is_up=True),
            "lag_max_s": rounded(lags[-1], is_up=True),
        }

        wait_for_cut(standby, follower, time.time())
        # After SIGKILL, the next follower would wait 5 s before it takes over.
        follower.terminate()
        follower.output(TIMEOUT_S)
        position = primary.commit_seq()
        missed_per_s = primary.bench(**puts, seconds=args.seconds)["ops_per_s"]
        ended = time.time()
        wait_for_backup(primary, store)
        started = time.monotonic()
        follower = standby.start("standby", "follow", store)
        wait_for_cut(standby, follower, ended)
        seconds = time.monotonic() - started
        # Each put has a position, also in the warm-up.
        missed = primary.commit_seq() - position
        yield {
            "missed_puts": missed,
            "catch_up_s": round(seconds, 2),
            "catch_up_puts_per_s": round(missed / seconds),
            "against_highest": rounded(missed / seconds / max(highest, missed_per_s), is_up=False),
            "from": "full copy" if "loading" in events(follower) else "log",
        }


def seconds_in_new_cluster(args: Namespace, *words: object) -> float:
    with new_cluster(args) as cluster:
        started = time.monotonic()
        cluster.run(*words)
        return time.monotonic() - started


def load_and_promote(args: Namespace, keys: int, directory: Path) -> Row:
    store, export = directory / "backup", directory / "export.jsonl"
    note(f"loading {keys:,} keys")
    with new_cluster(args, store) as primary:
        primary.preload(keys=keys, clients=args.clients)
        wait_for_backup(primary, store)
        primary.run("export", export)
    import_s = seconds_in_new_cluster(args, "import", export)
    restore_s = seconds_in_new_cluster(args, "backup", "restore", store)
    with new_cluster(args) as standby:
        started = time.monotonic()
        load(standby, store)
        loaded = time.monotonic()
        standby.run("standby", "promote", store=store)
        if seconds_until(lambda: standby.start("put", "k", "v").succeeds(), TIMEOUT_S, 0) is None:
            raise BenchError(f"the promoted standby refuses writes for {TIMEOUT_S} s")
        promote_s = time.monotonic() - loaded
    load_s = loaded - started
    return {
        "keys": keys,
        "import_s": round(import_s, 2),
        "first_load_s": round(load_s, 2),
        "restore_s": round(restore_s, 2),
        "first_load_against_import": rounded(import_s / load_s, is_up=False),
        "restore_against_import": rounded(import_s / restore_s, is_up=False),
        "promote_to_write_s": rounded(promote_s, is_up=True),
    }


def run(args: Namespace) -> Rows:
    if "follow" in args.parts:
        with Scope() as scope:
            yield from follow(args, scope.dir / "backup")
    for keys in args.keys if "load" in args.parts else ():
        with Scope() as scope:
            yield load_and_promote(args, keys, scope.dir)
