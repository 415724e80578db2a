"""Runs of the load program in bench/load, and rounds in which several systems take turns."""

import json
import resource
import subprocess
from argparse import Namespace
from collections.abc import Callable
from pathlib import Path

from runner.arguments import Parser, executable
from runner.process import TIMEOUT_S, Process, Scope, flags, require
from runner.report import Row, Runs, note
from runner.systems import System

# Connections to each server that clients share.
SHARED_CONNECTIONS = 8
# Batches in flight while keys are loaded, enough for a server to sync several together.
FILL_CLIENTS = 16
# The longest wait for the compaction that follows the loading of keys.
FILL_SETTLE_S = 30
# The warm-up of a load that opens hundreds of connections or many sessions.
LONG_WARM_UP_MS = 1000

# The measurements of one round, by the names of their load and their system.
Steps = dict[tuple[str, str], Callable[[], Row]]


def add_load_flags(parser: Parser, rounds: int = 7, seconds: int = 1) -> None:
    text = "a build of bench/load [default: built with `cargo build --release`]"
    parser.add_argument("--load-program", type=executable, metavar="PATH", help=text)
    parser.number("--rounds", rounds, "rounds of each load")
    parser.number("--seconds", seconds, "length of a run")


def shared(system: System, workload: str) -> Row:
    """Returns the options with which all clients share a few connections to each server."""
    if system.protocol == "sdk":
        return {"pool": 1, "connections": SHARED_CONNECTIONS}
    # Redis's WAIT blocks its whole connection, so each writer needs its own.
    return {} if system.wait_replicas and workload != "get" else {"pool": SHARED_CONNECTIONS}


def interleave(steps: Steps, rounds: int) -> Runs:
    """Runs all steps in each round, so that a slow minute of the machine affects all alike.

    Every other round is in reverse, so that no system always follows the same other one.
    """
    runs: Runs = {names: [] for names in steps}
    for turn in range(rounds):
        for names in reversed(steps) if turn % 2 else steps:
            runs[names].append(result := steps[names]())
            figures = f"{result['ops_per_s']:,.0f} ops/s, p50 {result['p50_us']:,.0f} µs"
            note(f"{turn + 1}/{rounds} {': '.join(names)}: {figures}")
    return runs


class LoadProgram(Scope):
    """Each run is a new process with new connections. Options are the program's flags."""

    def __init__(self, args: Namespace) -> None:
        super().__init__()
        self.path: str | None = args.load_program
        self.seconds: int = args.seconds
        self.seed = 0

    def __enter__(self) -> "LoadProgram":
        # 256 separate clients of three servers need more than the usual 1,024 files.
        _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
        self.path = self.path or build()
        return self

    def start(self, task: str, system: System, **options: object) -> Process:
        """Starts a task with a seed that no earlier one had."""
        self.seed += 1
        own: Row = {"protocol": system.protocol, "wait_replicas": system.wait_replicas}
        own |= {"wait_aof": system.wait_aof or None}
        own |= {"endpoints": ",".join(system.endpoints), "seed": self.seed}
        own |= {"server_pids": ",".join(map(str, system.pids)), "duration_ms": 1000 * self.seconds}
        stdin = subprocess.PIPE if options.get("await_start") else subprocess.DEVNULL
        return self.spawn(self.path, task, *flags(**own | options), stdin=stdin)

    def fill(self, system: System, keys: int, task: str = "fill", **options: object) -> None:
        note(f"writing {keys:,} keys to {system.name}")
        self.start(task, system, keys=keys, clients=FILL_CLIENTS, **options).output()
        system.settle(FILL_SETTLE_S)

    def run(self, system: System, options: Row, task: str = "workload", settle_s: int = 0) -> Row:
        """Measures once, and then waits up to `settle_s` for the system's background work."""
        seconds = options.get("duration_ms", 0) / 1000 + self.seconds
        result: Row = json.loads(self.start(task, system, **options).output(TIMEOUT_S + seconds))
        if settle_s:
            system.settle(settle_s)
        return result


def build() -> str:
    """Builds the load program alone: in one build with it, `catena` would get its failpoints."""
    require("cargo", "Rust, or pass --load-program")
    note("building the load program")
    manifest = Path(__file__).resolve().parents[1] / "load/Cargo.toml"
    options = flags(manifest_path=manifest, message_format="json-render-diagnostics")
    with Scope() as scope:
        messages = scope.spawn("cargo", "build", "--release", "--example=load", *options).lines()
    return next(str(message["executable"]) for message in messages if message.get("executable"))
