"""The Redis listener against Redis, under redis-benchmark.

Alternates between one node of three and a Redis with two replicas, all with `appendfsync always`.
Redis replies before its replicas have a write. Values have 100 bytes, the keys are preloaded, and
INCR has one key. Needs redis-server, redis-cli and redis-benchmark.

examples:
  bench/run resp target/release/catena
  bench/run resp target/release/catena --node 3 --commands get --output json
"""

import itertools
import math
import random
from argparse import Namespace

from runner.arguments import Parser
from runner.cluster import dev
from runner.process import TIMEOUT_S, Scope, flags, host_and_port
from runner.report import Row, Rows, alternating, median, note, ratios
from runner.systems import start_replicated_redis

# The connections and the pipeline depth of each load.
SHAPES = [(256, 1), (256, 16), (1, 1)]
VALUE_BYTES = 100
# The columns of redis-benchmark's CSV.
COLUMNS = {"ops_per_s": 1, "p50_ms": 4, "p99_ms": 6}


def add_flags(parser: Parser) -> None:
    parser.add_argument("--node", type=int, choices=[1, 2, 3], default=1, help="[default: 1]")
    parser.names("--commands", ["set", "get", "incr"])
    parser.number("--rounds", 3, "rounds of each load")
    parser.number("--seconds", 3, "approximate length of a run")
    parser.number("--keys", 100_000, "distinct keys")


def preload(scope: Scope, port: int, keys: int) -> None:
    """Writes the keys that redis-benchmark draws from."""
    with (scope.dir / "preload").open("w+", newline="") as file:
        for key in range(keys):
            value = f"${VALUE_BYTES}\r\n{random.randbytes(VALUE_BYTES // 2).hex()}\r\n"
            file.write(f"*3\r\n$3\r\nSET\r\n$16\r\nkey:{key:012}\r\n{value}")
        file.seek(0)
        scope.spawn("redis-cli", "-h", "127.0.0.1", "-p", port, "--pipe", stdin=file).output(
            TIMEOUT_S
        )


def measure(args: Namespace, scope: Scope, ports: dict[str, int], load: Row) -> Row:
    def benchmark(system: str, count: int) -> dict[str, float]:
        words = f"redis-benchmark -h 127.0.0.1 -p {ports[system]} --csv -d {VALUE_BYTES} -n {count}"
        words += " -t {command} -c {connections} -P {pipeline}".format(**load)
        words += "" if load["command"] == "incr" else f" -r {args.keys}"
        csv = scope.spawn(*words.split()).output(TIMEOUT_S + 4 * args.seconds)
        cells = csv.splitlines()[-1].replace('"', "").split(",")
        return {name: float(cells[index]) for name, index in COLUMNS.items()}

    def calibrate(system: str) -> int:
        """Warms up, and returns the requests of a run: redis-benchmark takes no duration."""
        count = least = 4 * int(load["connections"] * load["pipeline"])
        # A fifth of a second is a usable sample. One without a duration has an infinite rate.
        while 5 * count < (rate := benchmark(system, count)["ops_per_s"]):
            count *= 4
        return max(math.floor(rate) * int(args.seconds), least)

    counts = {system: calibrate(system) for system in ports}
    runs: dict[str, list[dict[str, float]]] = {system: [] for system in ports}
    for system in alternating(list(ports), args.rounds):
        runs[system].append(benchmark(system, counts[system]))
        note(f"{' '.join(flags(**load))}, {system}: {runs[system][-1]['ops_per_s']} ops/s")
    row = {f"{s}_{name}": median(it[name] for it in runs[s]) for s in ports for name in COLUMNS}
    return load | row | {"ratio": ratios(*([it["ops_per_s"] for it in runs[s]] for s in ports))}


def run(args: Namespace) -> Rows:
    with dev(args.binary) as cluster:
        _, listener = host_and_port(cluster.ready()["nodes"][args.node - 1]["resp"])
        ports = {"catena": listener, "redis": start_replicated_redis(cluster)}
        for port in ports.values():
            preload(cluster, port, args.keys)
        for command, (connections, pipeline) in itertools.product(args.commands, SHAPES):
            load = {"command": command, "connections": connections, "pipeline": pipeline}
            yield measure(args, cluster, ports, load)
