"""Transactions across shards, against one shard and against three etcd members.

loads:
  transfer    transfers across shards, by `transact` and as one batch, against --etcd
  latency     one client's transfer batch across shards, against the same in one shard
  contended   the longest transfer among 10 accounts, also on --etcd

A ratio is a row's result divided by that of its load's first row. Any error ends the run, and so
do balances that no longer add up. All loads take about three minutes.

examples:
  bench/run transactions target/release/catena --etcd etcd
  bench/run transactions target/release/catena --loads latency,contended --output json
"""

from argparse import Namespace
from functools import partial

from runner.arguments import Parser, executable
from runner.cluster import dev
from runner.load import SHARED_CONNECTIONS, LoadProgram, Steps, add_load_flags, interleave
from runner.process import TIMEOUT_S
from runner.report import Row, Rows, median, note, ratios, spread
from runner.systems import System, catena, start_etcd

# The system and the task of a row, and its options.
Side = tuple[str, str, Row]


def transfers(**options: object) -> dict[str, Side]:
    return {
        "etcd": ("etcd", "transfer", options),
        "catena, transact": ("catena", "transfer", options),
        "catena, batch": ("catena", "increments", options),
    }


# The result that each load compares, and its sides.
LOADS: dict[str, tuple[str, dict[str, Side]]] = {
    "transfer": ("ops_per_s", transfers()),
    "latency": (
        "p50_us",
        {
            "one shard": ("catena", "increments", {"clients": 1, "one_shard": True}),
            "two shards": ("catena", "increments", {"clients": 1}),
        },
    ),
    "contended": ("max_us", transfers(keys=10)),
}
CONNECTIONS: dict[str, Row] = {
    # The time limit is long, so that a starved client is measured instead of failing.
    "catena": {"pool": SHARED_CONNECTIONS, "timeout_s": 100},
    "etcd": {"pool": 3 * SHARED_CONNECTIONS, "pinned": True},
}


def add_flags(parser: Parser) -> None:
    parser.add_argument("--etcd", type=executable, metavar="PATH", help="the etcd to compare with")
    parser.names("--loads", LOADS)
    add_load_flags(parser, rounds=5)
    parser.number("--clients", 256, "concurrent clients")
    parser.number("--shards", 8, "shards", least=2)
    parser.number("--accounts", 100_000, "accounts", least=10)


def measure(args: Namespace, program: LoadProgram, systems: dict[str, System], load: str) -> Rows:
    compared, sides = LOADS[load]
    base = dict(clients=args.clients, shards=args.shards, keys=args.accounts)
    steps: Steps = {
        (load, name): partial(
            program.run, systems[system], base | CONNECTIONS[system] | options, task, TIMEOUT_S
        )
        for name, (system, task, options) in sides.items()
        if system in systems
    }
    runs = interleave(steps, args.rounds)
    bases = [result[compared] for result in next(iter(runs.values()))]
    for (_, name), results in runs.items():
        row: Row = {"load": load, "side": name}
        for key in ("ops_per_s", "p50_us", "p99_us"):
            row[key] = median(result[key] for result in results)
        row["max_us"] = spread(result["max_us"] for result in results)
        ratio = ratios((result[compared] for result in results), bases)
        yield row | {"compared": compared, "ratio": ratio}


def run(args: Namespace) -> Rows:
    split_keys = ",".join(f"bench/{shard:04}/" for shard in range(1, args.shards))
    with LoadProgram(args) as program, dev(args.binary, split_keys=split_keys) as cluster:
        systems = {"catena": catena(cluster)}
        if args.etcd:
            systems["etcd"] = start_etcd(cluster, args.etcd)
        else:
            note("skipping the comparisons that need --etcd")
        for system in systems.values():
            program.fill(system, args.accounts, "open-accounts", shards=args.shards)
        for load in args.loads:
            yield from measure(args, program, systems, load)
        program.run(systems["catena"], {"keys": args.accounts}, "check-accounts")
