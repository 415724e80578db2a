"""The time and memory of a backup and its restore at two sizes, and the backup's cost for puts.

The first row compares `restore --prefix` alone and beside writers of the same keys.

Needs GNU time.

examples:
  bench/run restore target/release/catena
  bench/run restore target/release/catena --keys 100000 --rounds 0
"""

import re
import shutil
import time
from argparse import Namespace
from pathlib import Path

from runner.arguments import Parser
from runner.cluster import Cluster, dev
from runner.process import BenchError, Scope, require, seconds_until, sleep
from runner.report import Row, Rows, note, ratios

# One node on each side: three replicas on one machine would measure its disk.
SMALL: Row = dict(nodes=1, masters=1, memory_budget="256MiB")
BACKUP_TIMEOUT_S = 3600
PUT_BACK_KEYS = 20_000
PUT_BACK_WRITES_PER_S = 400
PUT_BACK_ROUNDS = 3


def add_flags(parser: Parser) -> None:
    parser.number("--keys", 1_000_000, "keys at the smaller size; the larger has ten times as many")
    parser.number("--rounds", 3, "rounds of puts with and without a backup", least=0)
    parser.number("--seconds", 10, "length of a run of puts")


def node_peak_mib(cluster: Cluster) -> int:
    status = Path(f"/proc/{cluster.pids()[0]}/status").read_text()
    return round(int(status.split("VmHWM:")[1].split()[0]) / 1024)


def wait_for_backup(cluster: Cluster, store: Path) -> None:
    now_ms = time.time() * 1e3

    def is_complete() -> bool:
        command = cluster.start("backup", "list", store)
        ends = re.findall(r'"to_ms":(\d+)', command.output()) if command.succeeds() else []
        return any(int(end) >= now_ms for end in ends)

    if seconds_until(is_complete, BACKUP_TIMEOUT_S, 1) is None:
        raise BenchError(f"the backup is incomplete after {BACKUP_TIMEOUT_S} s: lower --keys")


def restore(binary: str, store: Path) -> Row:
    with dev(binary, shards=2, **SMALL) as cluster:
        timed = ["time", "--output", cluster.dir / "time", "--format", "%e %M", binary]
        command = cluster.spawn(
            *timed, "backup", "restore", store, "--output=json", env=cluster.env
        )
        keys = command.lines()[-1]["keys"]
        seconds, kib = map(float, (cluster.dir / "time").read_text().split())
        peaks = {"command_peak_mib": round(kib / 1024), "target_peak_mib": node_peak_mib(cluster)}
    shutil.rmtree(store)
    return {"keys": keys, "seconds": seconds} | peaks


def put_back(binary: str, store: Path) -> Row:
    with dev(binary, masters=1, backup_store=store) as cluster:
        cluster.preload(keys=PUT_BACK_KEYS)
        to_ms = round(time.time() * 1e3)
        wait_for_backup(cluster, store)

        def seconds(has_writers: bool) -> float:
            cluster.run("del", prefix="bench/")
            writers = None
            if has_writers:
                rate, keys = PUT_BACK_WRITES_PER_S, PUT_BACK_KEYS
                writers = cluster.start("bench", workload="put", rate=rate, keys=keys, seconds=600)
                sleep(1, writers)
            started = time.monotonic()
            cluster.run("backup", "restore", store, prefix="bench/", to=to_ms)
            elapsed = time.monotonic() - started
            if writers:
                writers.kill()
                writers.wait()
            return elapsed

        rounds = [(seconds(True), seconds(False)) for _ in range(PUT_BACK_ROUNDS)]
    shutil.rmtree(store)
    beside, alone = map(list, zip(*rounds, strict=True))
    return {"put_back_seconds": round(min(alone), 2), "beside_writers": ratios(beside, alone)}


def puts(args: Namespace, store: Path | None) -> float:
    with dev(args.binary, backup_store=store) as cluster:
        result = cluster.bench(workload="put", clients=256, keys=100_000, seconds=args.seconds)
    note(f"{result['ops_per_s']} puts/s {'with' if store else 'without'} a backup")
    return float(result["ops_per_s"])


def run(args: Namespace) -> Rows:
    require("time", "GNU time")
    with Scope() as scope:
        store, log = scope.dir / "backup", scope.dir / "log"
        yield put_back(args.binary, store)
        for keys in (args.keys, 10 * args.keys):
            note(f"backing up and restoring {keys:,} keys")
            with dev(args.binary, backup_store=store, backup_rate="1GiB", **SMALL) as cluster:
                cluster.preload(keys=keys, value_size=256, clients=256)
                wait_for_backup(cluster, store)
                # The node notices that the store is empty, and takes a full copy.
                store.rename(log)
                (store / next(log.iterdir()).name).mkdir(parents=True, exist_ok=True)
                wait_for_backup(cluster, store)
                source = {"source_peak_mib": node_peak_mib(cluster)}
            yield {"from": "log"} | restore(args.binary, log) | source
            yield {"from": "full copy"} | restore(args.binary, store) | source
        without, with_backup = [], []
        for _ in range(args.rounds):
            without.append(puts(args, None))
            shutil.rmtree(store, ignore_errors=True)
            with_backup.append(puts(args, store))
        if args.rounds:
            yield {"put_ratio_with_backup": ratios(with_backup, without)}
