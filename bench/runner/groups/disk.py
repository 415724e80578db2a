"""Reads of more data than fits in memory, and its size on disk, against another build and RocksDB.

Loads one node of each build in random order, once with 100 random bytes per key and once with JSON
documents of 1 KiB. Gets and scans then alternate between the builds, with a warm page cache. Last,
it overwrites random keys, drops the state's files from the page cache, and counts the disk's reads.
BINARY is the client of both. Takes about 15 minutes and 12 GiB of disk.

examples:
  bench/run disk target/release/catena --baseline old/catena --db-bench db_bench
  bench/run disk target/release/catena --values json --keys 1000000 --output json
"""

import os
import re
from argparse import Namespace
from contextlib import ExitStack
from pathlib import Path

from runner.arguments import Parser, executable
from runner.cluster import Cluster, dev
from runner.process import BenchError, Scope, cpu_s, flags, sleep
from runner.report import Row, Rows, median, note, ratios

VALUE_BYTES = {"random": 100, "json": 1024}
# Few enough that a get seldom finds its block in the page cache again.
COLD_GETS_PER_S = 1000


def add_flags(parser: Parser) -> None:
    parser.add_argument("--baseline", type=executable, help="another build")
    parser.add_argument("--db-bench", type=executable, help="RocksDB's benchmark")
    parser.names("--values", VALUE_BYTES)
    parser.number("--keys", 5_000_000, "distinct keys")
    parser.number("--memory-mib", 128, "memory budget of the node")
    parser.number("--rounds", 5, "rounds of each load")
    parser.number("--seconds", 2, "length of a run")


def settle(cluster: Cluster) -> None:
    """Waits until the last flush and the compactions after it have ended."""
    (pid,), before = cluster.pids(), -1.0
    while (used := cpu_s(pid)) - before > 0.6:
        before = used
        sleep(6)


def state_files(cluster: Cluster) -> list[Path]:
    return [path for path in cluster.dir.glob("**/state/**/*") if path.is_file()]


def advise(files: list[Path], advice: int) -> None:
    for path in files:
        with path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, advice)
            while advice == os.POSIX_FADV_SEQUENTIAL and file.read(1 << 20):
                pass


def disk_reads(path: Path) -> int | None:
    """Returns the read requests of the device of `path`, if it is a block device."""
    device = path.stat().st_dev
    stat = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")
    return int(stat.read_text().split()[0]) if stat.exists() else None


def cold_reads_per_get(cluster: Cluster, load: Row) -> float | None:
    cluster.bench(**load | dict(workload="put", seconds=10))
    settle(cluster)
    advise(state_files(cluster), os.POSIX_FADV_DONTNEED)
    before = disk_reads(cluster.dir)
    cluster.bench(**load | dict(workload="get", rate=COLD_GETS_PER_S, seconds=4, seed=1000))
    after = disk_reads(cluster.dir)
    # One second of warm-up comes before the measurement.
    return None if before is None or after is None else (after - before) / (5 * COLD_GETS_PER_S)


def db_bench(args: Namespace, scope: Scope, value_bytes: int, benchmarks: str) -> str:
    options = dict(num=args.keys, value_size=value_bytes, cache_size=64 << 20, bloom_bits=10)
    words = [f"--{name}={value}" for name, value in options.items()]
    words += flags(db=scope.dir / "db", benchmarks=benchmarks, reads=200_000 * int(args.seconds))
    words += ["--compression_type=none", f"--use_existing_db={int(benchmarks == 'readrandom')}"]
    return scope.spawn(args.db_bench, *words).output()


def db_bench_get_us(args: Namespace, scope: Scope, value_bytes: int) -> float:
    output = db_bench(args, scope, value_bytes, "readrandom")
    if not (found := re.search(r"readrandom\s*:\s*([\d.]+) micros/op", output)):
        raise BenchError(f"db_bench printed no result: {output[-200:]}")
    return float(found[1])


def measure(args: Namespace, values: str, stack: ExitStack) -> Rows:
    load: Row = dict(keys=args.keys, values=values, value_size=VALUE_BYTES[values])
    load |= dict(clients=256, connections=8)
    clusters, rows = {}, {}
    for name, binary in {"this": args.binary, "baseline": args.baseline}.items():
        if binary:
            note(f"{values}: loading {args.keys:,} keys into {binary}")
            options = dict(nodes=1, replicas=1, memory_budget=f"{args.memory_mib}MiB")
            cluster = stack.enter_context(dev(binary, 'log_retained_bytes = "256MiB"', **options))
            cluster.binary, clusters[name] = args.binary, cluster
            # A node that is behind with compaction refuses writes for a while.
            cluster.preload(preload_order="random", timeout="120s", **load)
            settle(cluster)
            rows[name] = {
                "load_cpu_us": cpu_s(cluster.pids()[0]) * 1e6 / args.keys,
                "disk_mib": sum(path.stat().st_size for path in state_files(cluster)) >> 20,
            }
    rocksdb = stack.enter_context(Scope()) if args.db_bench and values == "random" else None
    if rocksdb:
        note("loading RocksDB")
        db_bench(args, rocksdb, VALUE_BYTES[values], "filluniquerandom,waitforcompaction")
    load |= dict(no_preload=True)
    runs: dict[tuple[str, str], list[Row]] = {}
    rocksdb_us = []
    for seed in range(2, 2 + args.rounds):
        for name, cluster in clusters.items():
            advise(state_files(cluster), os.POSIX_FADV_SEQUENTIAL)
            for workload in ("get", "scan"):
                result = cluster.bench(workload=workload, seconds=args.seconds, seed=seed, **load)
                runs.setdefault((name, workload), []).append(result)
                note(f"{values}, {name}, {workload}: {result['ops_per_s']:,.0f}/s")
        if rocksdb:
            advise(list((rocksdb.dir / "db").iterdir()), os.POSIX_FADV_SEQUENTIAL)
            rocksdb_us.append(db_bench_get_us(args, rocksdb, VALUE_BYTES[values]))
    for name, cluster in clusters.items():
        get_us = [result["server_cpu_us_per_op"] for result in runs[name, "get"]]
        row: Row = {"values": values, "build": name} | rows[name]
        for workload in ("get", "scan"):
            row[f"{workload}s_per_s"] = median(run["ops_per_s"] for run in runs[name, workload])
        yield row | {
            "get_cpu_us": median(get_us),
            "cpu_against_db_bench": ratios(get_us, rocksdb_us) if rocksdb else None,
            "cold_reads_per_get": cold_reads_per_get(cluster, load),
        }


def run(args: Namespace) -> Rows:
    for values in args.values:
        with ExitStack() as stack:
            yield from measure(args, values, stack)
