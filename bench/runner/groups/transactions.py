"""Transactions across shards, against one shard, an earlier release and three etcd members.

The client is examples/transaction-load, beside BINARY. Build it first:
  cargo build --release -p catena-etcd-load --examples

loads:
  put, get, batch   puts, gets and batches of two puts in one shard, against --baseline
  transfer          transfers across shards, by `transact` and as one batch, against --etcd
  latency           one client's transfer batch across shards, against the same in one shard
  contended         the longest transfer among 10 accounts, also on --etcd

A ratio is a row's result divided by that of its load's first row. Any error ends the run, and so
do balances that no longer add up. All loads take about six minutes, or two with --quick.

examples:
  bench/run transactions target/release/catena --etcd etcd --baseline old/catena --quick
  bench/run transactions target/release/catena --loads latency,contended --output json
"""

from argparse import Namespace
from dataclasses import dataclass, field
from pathlib import Path

from runner.arguments import Parser, executable
from runner.cluster import dev
from runner.groups.etcd import System
from runner.process import TIMEOUT_S, BenchError, Scope, flags
from runner.report import Row, Rows, median, note, ratios, spread
from runner.stores import Etcd, Host


@dataclass
class Side:
    system: str
    operation: str
    options: dict[str, object] = field(default_factory=dict)


def against_baseline(operation: str) -> dict[str, Side]:
    return {name: Side(name, operation, {"one_shard": True}) for name in ("baseline", "catena")}


def transfers(**options: object) -> dict[str, Side]:
    return {
        "etcd": Side("etcd", "transfer", options),
        "catena, transact": Side("catena", "transfer", options),
        "catena, batch": Side("catena", "increments", options),
    }


# The result that each load compares, and its sides.
LOADS = {
    "put": ("ops_per_s", against_baseline("put")),
    "get": ("ops_per_s", against_baseline("get")),
    "batch": ("ops_per_s", against_baseline("puts")),
    "transfer": ("ops_per_s", transfers()),
    "latency": (
        "p50_us",
        {
            "one shard": Side("catena", "increments", {"clients": 1, "one_shard": True}),
            "two shards": Side("catena", "increments", {"clients": 1}),
        },
    ),
    "contended": ("max_us", transfers(accounts=10)),
}


def add_flags(parser: Parser) -> None:
    parser.add_argument("--etcd", type=executable, metavar="PATH", help="the etcd to compare with")
    parser.add_argument("--baseline", type=executable, metavar="PATH", help="an optimized catena")
    parser.add_argument("--quick", action="store_true", help="default to 3 rounds of 1 s")
    parser.names("--loads", LOADS)
    parser.number("--rounds", None, "rounds of each load [default: 5]")
    parser.number("--seconds", None, "length of a run [default: 3]")
    parser.number("--clients", 256, "concurrent clients")
    parser.number("--shards", 8, "shards", least=2)
    parser.number("--accounts", 100_000, "accounts", least=10)


def client_path(args: Namespace) -> Path:
    if not (path := Path(args.binary).parent / "examples/transaction-load").exists():
        raise BenchError(f"{path} is missing: cargo build --release -p catena-etcd-load --examples")
    return path


def run_client(args: Namespace, scope: Scope, system: System, side: Side) -> list[Row]:
    seconds = args.seconds or (1 if args.quick else 3)
    options = {name: vars(args)[name] for name in ("clients", "shards", "accounts")}
    options |= {"endpoints": ",".join(system.endpoints), "etcd": side.system == "etcd" or None}
    words = flags(seconds=seconds, **options | side.options)
    client = scope.spawn(client_path(args), side.operation, *words)
    client.output(TIMEOUT_S + seconds)
    system.settle()
    return client.lines()


def start(args: Namespace, scope: Scope, name: str) -> System:
    if name == "etcd":
        etcd = scope.enter_context(Etcd(args.etcd))
        hosts = [Host(etcd, number, is_relayed=False) for number in (1, 2, 3)]
        etcd.start_hosts(hosts)
        system = System([host.client for host in hosts], [each.pid for each in etcd.processes])
    else:
        binary = args.binary if name == "catena" else args.baseline
        split_keys = ",".join(f"bench/{shard:04}/" for shard in range(1, args.shards))
        cluster = scope.enter_context(dev(binary, split_keys=split_keys))
        system = System(cluster.ready()["endpoints"], cluster.pids() + cluster.pids("masters"))
    note(f"writing {args.accounts:,} accounts to {name}")
    run_client(args, scope, system, Side(name, "fill"))
    return system


def measure(args: Namespace, scope: Scope, systems: dict[str, System], load: str) -> Rows:
    compared, sides = LOADS[load]
    runs: dict[str, list[Row]] = {name: [] for name in sides if sides[name].system in systems}
    for turn in range(args.rounds or (3 if args.quick else 5)):
        for name in reversed(runs) if turn % 2 else runs:
            runs[name] += run_client(args, scope, systems[sides[name].system], sides[name])
            note(f"{load}, {name}: {runs[name][-1][compared]:,.0f} {compared}")
    bases = [result[compared] for result in next(iter(runs.values()))]
    for name, results in runs.items():
        row: Row = {"load": load, "side": name}
        for key in ("ops_per_s", "p50_us", "p99_us"):
            row[key] = median(result[key] for result in results)
        row["max_us"] = spread(result["max_us"] for result in results)
        ratio = ratios((result[compared] for result in results), bases)
        yield row | {"compared": compared, "ratio": ratio}


def run(args: Namespace) -> Rows:
    client_path(args)
    wanted = {side.system for load in args.loads for side in LOADS[load][1].values()}
    for name in ("baseline", "etcd"):
        if name in wanted and not vars(args)[name]:
            note(f"skipping the comparisons that need --{name}")
            wanted.remove(name)
    with Scope() as scope:
        systems = {name: start(args, scope, name) for name in sorted(wanted)}
        for load in args.loads:
            yield from measure(args, scope, systems, load)
        run_client(args, scope, systems["catena"], Side("catena", "check"))
