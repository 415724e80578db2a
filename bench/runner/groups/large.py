"""Three nodes with more data than memory, against a cluster with few keys and against Kvrocks.

loads:
  small     gets of 256 clients on shared connections, against those over --small-keys
  kvrocks   GET, then SET, on 256 connections to the first node's Redis listener, against --kvrocks
  aged      the same with SETs of new keys for a minute, after ten times the memory has been loaded

All files are in the page cache. Any error ends the run. Takes about ten minutes.

examples:
  bench/run large target/release/catena --kvrocks kvrocks
  bench/run large target/release/catena --loads small --keys 1000000 --output json
"""

from argparse import Namespace
from contextlib import suppress
from functools import partial

from runner.arguments import Parser, executable
from runner.cluster import Cluster, dev
from runner.load import FILL_SETTLE_S, LoadProgram, Steps, add_load_flags, interleave, shared
from runner.process import BenchError, sleep
from runner.report import Row, Rows, comparison, note
from runner.systems import System, catena, start_kvrocks

# The prefix of Redis's database 0. Rows that the SDK loads under it are also the listener's keys.
LISTENER_PREFIX = "resp/0/"
# Uniform gets fill a system's caches for one millisecond per this many keys.
CACHED_KEYS_PER_MS = 500
# The longest wait for one system's compaction before the other is measured.
SETTLE_S = 3
# The value size of the load `aged`, and so many keys that nearly every put has a new one.
AGED_VALUE_BYTES, AGED_KEYS = 1000, 10**9


def add_flags(parser: Parser) -> None:
    parser.add_argument("--kvrocks", type=executable, metavar="PATH", help="its server")
    parser.names("--loads", ["small", "kvrocks", "aged"])
    add_load_flags(parser)
    parser.number("--keys", 5_000_000, "distinct keys")
    parser.number("--small-keys", 100_000, "keys of the small cluster")
    parser.number("--aged-seconds", 60, "length of the one run of `aged`")
    parser.number("--memory-mib", 128, "memory of each node, and of Kvrocks", least=128)


def gets(system: System, keys: int) -> Row:
    prefix = LISTENER_PREFIX if system.protocol == "sdk" else None
    return dict(workload="get", clients=256, keys=keys, prefix=prefix) | shared(system, "get")


def fill(program: LoadProgram, system: System, keys: int) -> None:
    """Loads the keys, and fills the page cache and the servers' caches."""
    program.fill(system, keys, prefix=gets(system, keys)["prefix"])
    note("filling the caches")
    # The kernel may have evicted files during the load, and gets would take minutes to read them.
    for path in system.dir.rglob("*"):
        # A running server removes files.
        with suppress(FileNotFoundError):
            if path.is_file():
                with path.open("rb") as file:
                    while file.read(1 << 20):
                        sleep(0)
    duration_ms = max(keys // CACHED_KEYS_PER_MS, 1000 * program.seconds)
    program.run(system, gets(system, keys) | {"duration_ms": duration_ms})


def against_small(args: Namespace, program: LoadProgram, large: Cluster, small: Cluster) -> Rows:
    sides = [(catena(large, name="Catena, large"), args.keys)]
    sides += [(catena(small, name="Catena, small"), args.small_keys)]
    fill(program, *sides[1])
    # Uniform gets evict the hot keys, so the distributions do not alternate.
    for distribution in ("uniform", "zipf"):
        steps: Steps = {}
        for system, keys in sides:
            load = gets(system, keys) | {"distribution": distribution}
            steps[f"get, {distribution}", system.name] = partial(program.run, system, load)
        if distribution == "zipf":
            # Brings the hot keys into the large cluster's caches.
            next(iter(steps.values()))()
        yield from comparison(interleave(steps, args.rounds))


def against_kvrocks(args: Namespace, program: LoadProgram, large: Cluster) -> Rows:
    systems = [catena(large, "resp"), start_kvrocks(large, args.kvrocks, args.memory_mib)]
    fill(program, systems[1], args.keys)
    # All gets come before the puts, so that they read the data as it was loaded.
    for command, workload in {"GET": "get", "SET": "put"}.items():
        load = dict(workload=workload, clients=256, keys=args.keys)
        steps: Steps = {
            (command, system.name): partial(program.run, system, load, settle_s=SETTLE_S)
            for system in systems
        }
        yield from comparison(interleave(steps, args.rounds))


def aged(args: Namespace, program: LoadProgram, cluster: Cluster) -> Rows:
    keys = 10 * (args.memory_mib << 20) // AGED_VALUE_BYTES
    kvrocks = start_kvrocks(cluster, args.kvrocks, args.memory_mib)
    program.fill(catena(cluster), keys, prefix=LISTENER_PREFIX, value_bytes=AGED_VALUE_BYTES)
    program.fill(kvrocks, keys, value_bytes=AGED_VALUE_BYTES)
    load = dict(workload="put", clients=256, keys=AGED_KEYS, value_bytes=AGED_VALUE_BYTES)
    load["duration_ms"] = 1000 * args.aged_seconds
    steps: Steps = {
        ("SET of new keys", system.name): partial(program.run, system, load, settle_s=FILL_SETTLE_S)
        for system in (catena(cluster, "resp"), kvrocks)
    }
    yield from comparison(interleave(steps, 1))


def run(args: Namespace) -> Rows:
    if "small" not in args.loads and not args.kvrocks:
        raise BenchError("the loads kvrocks and aged need --kvrocks")
    # `catena dev` divides its budget among the three nodes.
    start = partial(dev, args.binary, memory_budget=f"{3 * args.memory_mib}MiB")
    with LoadProgram(args) as program:
        if {"small", "kvrocks"} & set(args.loads):
            with start() as large:
                fill(program, catena(large), args.keys)
                if "small" in args.loads:
                    with start() as small:
                        yield from against_small(args, program, large, small)
                if "kvrocks" in args.loads and args.kvrocks:
                    yield from against_kvrocks(args, program, large)
        if "aged" in args.loads and args.kvrocks:
            with start() as cluster:
                yield from aged(args, program, cluster)
