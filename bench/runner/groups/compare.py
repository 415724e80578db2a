"""The rates of one build divided by those of another, in alternating runs.

All loads take about 15 minutes.

examples:
  bench/run compare target/release/catena --baseline old/catena
  bench/run compare target/release/catena --baseline old/catena --loads small --rounds 3
"""

from argparse import Namespace

from runner.arguments import Parser, executable
from runner.cluster import dev
from runner.report import Rows, alternating, note, ratios

LOADS = {
    "small": dict(clients=256, connections=8, keys=100_000, seconds=5),
    "single": dict(clients=1, keys=10_000, seconds=3),
    "large": dict(clients=64, connections=8, keys=20_000, value_size=4096, seconds=5),
    "uncached": dict(clients=256, connections=8, keys=3_000_000, seconds=8),
    "separate": dict(clients=256, own_connections=True, keys=100_000, seconds=3),
    "ycsb": dict(clients=64, own_connections=True, keys=100_000, seconds=2),
}
# The workloads that insert come last, so that the others see the same data.
YCSB = [f"ycsb-{letter}" for letter in "abcfde"]


def add_flags(parser: Parser) -> None:
    parser.add_argument("--baseline", type=executable, required=True, help="the other build")
    parser.names("--loads", LOADS)
    parser.number("--rounds", 5, "rounds of each load")
    parser.number("--seconds", None, "length of a run [default: 2 to 8, by load]")
    parser.number("--keys", None, "distinct keys [default: by load]")


def run(args: Namespace) -> Rows:
    for name in args.loads:
        load = LOADS[name] | {it: vars(args)[it] for it in ("seconds", "keys") if vars(args)[it]}
        workloads = YCSB if name == "ycsb" else ["get", "put"]
        rates: dict[str, list[list[float]]] = {workload: [[], []] for workload in workloads}
        for side in alternating((0, 1), args.rounds):
            binary = (args.baseline, args.binary)[side]
            with dev(binary) as cluster:
                for workload, sides in rates.items():
                    sides[side].append(cluster.bench(workload=workload, **load)["ops_per_s"])
            last = ", ".join(f"{workload} {sides[side][-1]}/s" for workload, sides in rates.items())
            note(f"{name}, {binary}: {last}")
        yield {"load": name} | {
            f"{workload.replace('-', '_')}_ratio": ratios(new, old)
            for workload, (old, new) in rates.items()
        }
