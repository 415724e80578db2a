"""Catena against etcd, Redis and Valkey, each with three replicas that sync every write.

loads:
  separate   puts and gets of 256 clients, each with its own connections
  shared     the same on eight connections to each server
  single     the same from one client
  latency    open loops at fractions of the rate of `shared`, for the plots
  grpc       unary calls, as from any language, against etcd; needs h2load
  ycsb       YCSB's workloads A to F, from 64 separate clients
  values     puts of 4 KiB and 64 KiB

A store whose binary you omit is left out, and any error ends the run. A ratio is Catena's rate
divided by the row's. With three stores, all loads take about 20 minutes, and the first example,
which has the rows of the README, about five.

examples:
  bench/run peers target/release/catena --etcd etcd --redis redis-server \\
      --loads separate,shared,grpc
  bench/run peers target/release/catena --valkey valkey-server --loads ycsb --output json
"""

import json
import os
import platform
import subprocess
from argparse import Namespace
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from runner import h2load
from runner.arguments import Parser, executable
from runner.cluster import Cluster, dev
from runner.load import LONG_WARM_UP_MS, LoadProgram, Steps, add_load_flags, interleave, shared
from runner.plot import latency_plot
from runner.process import BenchError, require
from runner.report import Row, Rows, comparison, median
from runner.systems import System, catena, start_etcd, start_redis

# The name in the results and the options of each way to put and get small values.
CLIENTS: dict[str, tuple[str, Row]] = {
    "separate": ("256 separate clients", {"clients": 256, "warm_up_ms": LONG_WARM_UP_MS}),
    "shared": ("256 clients, shared", {"clients": 256}),
    # WAITAOF takes a second if no other write follows, so a lone writer uses WAIT.
    "single": ("1 client", {"clients": 1, "wait_aof": None}),
}
# The percentages of the peak rate at which latency is measured.
PERCENTS = (10, 25, 50, 75, 90)
# The clients of an open loop, which bound its operations in flight.
OPEN_CLIENTS = 1024
# The longest wait for the compaction that follows a run with large values.
VALUES_SETTLE_S = 3


def add_flags(parser: Parser) -> None:
    for store in ("etcd", "redis", "valkey"):
        parser.add_argument(f"--{store}", type=executable, metavar="PATH", help="its server")
    parser.names("--loads", [*CLIENTS, "latency", "grpc", "ycsb", "values"])
    add_load_flags(parser)
    parser.number("--keys", 100_000, "distinct keys")
    text = "write the plots there, and replace the measured loads in its results.jsonl"
    parser.add_argument("--out", type=Path, metavar="DIR", help=text)


@contextmanager
def start(args: Namespace, with_redis: bool = True) -> Iterator[tuple[Cluster, list[System]]]:
    with dev(args.binary) as cluster:
        systems = [catena(cluster)] + ([start_etcd(cluster, args.etcd)] if args.etcd else [])
        for name, binary in {"Redis": args.redis, "Valkey": args.valkey}.items():
            systems += [start_redis(cluster, binary, name)] if binary and with_redis else []
        yield cluster, systems


def small_values(args: Namespace, program: LoadProgram) -> Rows:
    """Measures the loads in CLIENTS within the same rounds, and then `latency`."""

    def step(system: System, workload: str, kind: str, **options: object) -> partial[Row]:
        load = CLIENTS[kind][1] | (shared(system, workload) if kind == "shared" else {})
        return partial(
            program.run, system, load | dict(workload=workload, keys=args.keys) | options
        )

    # The open loops need the peak rates.
    kinds = set(args.loads) | ({"shared"} if "latency" in args.loads else set())
    with start(args) as (_, systems):
        for system in systems:
            program.fill(system, args.keys)
            # Fills the caches.
            step(system, "get", "shared")()
        steps: Steps = {
            (f"{workload}, {name}", system.name): step(system, workload, kind)
            for kind, (name, _) in CLIENTS.items()
            for workload in ("put", "get")
            for system in systems
            if kind in kinds
        }
        yield from comparison(runs := interleave(steps, args.rounds))
        for workload in ("put", "get") if "latency" in args.loads else ():
            steps = {}
            for percent in PERCENTS:
                for system in systems:
                    peaks = runs[f"{workload}, {CLIENTS['shared'][0]}", system.name]
                    rate = max(int(median(run["ops_per_s"] for run in peaks) * percent / 100), 1)
                    open_loop = step(system, workload, "shared", clients=OPEN_CLIENTS, rate=rate)
                    steps[f"{workload} at {percent}% of the peak", system.name] = open_loop
            yield from (points := list(comparison(interleave(steps, args.rounds))))
            if args.out:
                (args.out / f"{workload}.svg").write_text(latency_plot(workload, points))


def grpc(args: Namespace, _: LoadProgram) -> Rows:
    with start(args, with_redis=False) as (cluster, systems):
        steps = h2load.steps(cluster, systems[1] if args.etcd else None, args.seconds)
        yield from comparison(interleave(steps, args.rounds))


def ycsb(args: Namespace, program: LoadProgram) -> Rows:
    with start(args) as (_, systems):
        for system in systems:
            program.fill(system, args.keys, workload="ycsb-c")
        # The workloads that insert come last, as YCSB recommends, so the others see the same data.
        for letters in ("abcf", "de"):
            steps: Steps = {}
            for letter in letters:
                load = dict(workload=f"ycsb-{letter}", clients=64, keys=args.keys)
                for system in systems:
                    steps[f"YCSB {letter.upper()}", system.name] = partial(
                        program.run, system, load
                    )
            yield from comparison(interleave(steps, args.rounds))


def large_values(args: Namespace, program: LoadProgram) -> Rows:
    with start(args) as (_, systems):
        steps: Steps = {}
        for kib in (4, 64):
            for system in systems:
                load = dict(clients=64, keys=args.keys, value_bytes=kib << 10)
                step = partial(program.run, system, load | shared(system, "put"))
                steps[f"put of {kib} KiB", system.name] = partial(step, settle_s=VALUES_SETTLE_S)
        yield from comparison(interleave(steps, args.rounds))


def record(file: Path, rows: list[Row]) -> None:
    """Replaces the loads of `rows` in a file that has one line for each load and system."""
    git = ["git", "-C", str(Path(__file__).parent), "rev-parse", "--short", "HEAD"]
    lines = Path("/proc/cpuinfo").read_text().splitlines()
    models = [line.split(": ")[-1] for line in lines if line.startswith("model name")]
    context = {
        "commit": subprocess.run(git, capture_output=True, text=True).stdout.strip(),
        "machine": f"{os.cpu_count()} cores of {[*models, platform.machine()][0]}",
    }
    old = map(json.loads, file.read_text().splitlines() if file.exists() else [])
    kept = [row for row in old if row["load"] not in {new["load"] for new in rows}]
    new = [{key: row[key] for key in ("load", "system", "rounds")} | context for row in rows]
    file.write_text("".join(json.dumps(row) + "\n" for row in kept + new))


def run(args: Namespace) -> Rows:
    if "grpc" in args.loads:
        require("h2load", "nghttp2-client, or omit grpc from --loads")
    if args.out and not args.out.is_dir():
        raise BenchError(f"the directory of --out does not exist: create {args.out}")
    # Each part starts new systems. The one that writes the most comes last, because the disk stays
    # busy after its data is removed.
    parts = {
        small_values: {*CLIENTS, "latency"},
        grpc: {"grpc"},
        ycsb: {"ycsb"},
        large_values: {"values"},
    }
    with LoadProgram(args) as program:
        for measure in (part for part, loads in parts.items() if loads & set(args.loads)):
            yield from (rows := list(measure(args, program)))
            if args.out:
                record(args.out / "results.jsonl", rows)
