"""The Python client against redis-py, from one thread and from asyncio tasks.

Alternates between three nodes and a Redis with two replicas, all with `appendfsync always`. Each
write to Redis is followed by `WAIT 2`. Values have 100 bytes. Needs redis-server, redis-cli and
redis-benchmark, and a Python with both clients.

examples:
  python3 -m venv /tmp/clients && /tmp/clients/bin/pip install . 'redis[hiredis]'
  bench/run python target/release/catena --python /tmp/clients/bin/python
"""

import itertools
from argparse import Namespace
from pathlib import Path

from runner.arguments import Parser, executable
from runner.cluster import dev
from runner.groups.resp import VALUE_BYTES, preload
from runner.process import TIMEOUT_S
from runner.report import Rows, alternating, median, note, ratios
from runner.systems import start_replicated_redis

LOAD = Path(__file__).parent.with_name("python_load.py")
PRELOAD = """
import catena, os, sys
db, keys, value = catena.Client(sys.argv[1]), int(sys.argv[2]), os.urandom(int(sys.argv[3]))
for first in range(0, keys, 1000):
    batch = catena.Batch()
    for key in range(first, min(first + 1000, keys)):
        batch.put(f"key:{key:012}", value)
    db.batch(batch)
"""


def add_flags(parser: Parser) -> None:
    parser.add_argument("--python", type=executable, default="python3", help="[default: python3]")
    parser.names("--commands", ["get", "put"])
    parser.numbers("--tasks", "0,64", "asyncio tasks, or 0 for the blocking client", least=0)
    parser.number("--rounds", 7, "rounds of each load")
    parser.number("--seconds", 1, "length of a run")
    parser.number("--keys", 100_000, "distinct keys")


def run(args: Namespace) -> Rows:
    with dev(args.binary) as cluster:

        def python(*words: object) -> str:
            # Without -P, the modules beside the script would hide those of the same name.
            return cluster.spawn(args.python, "-P", *words).output(TIMEOUT_S + args.seconds)

        endpoints, port = cluster.env["CATENA_ENDPOINTS"], start_replicated_redis(cluster)
        python("-c", PRELOAD, endpoints, args.keys, VALUE_BYTES)
        preload(cluster, port, args.keys)
        systems = {"catena": endpoints, "redis": f"127.0.0.1:{port}"}
        for command, tasks in itertools.product(args.commands, args.tasks):
            rates: dict[str, list[float]] = {system: [] for system in systems}
            for system in alternating(list(systems), args.rounds):
                load = system, systems[system], command, tasks, args.seconds, args.keys
                rates[system].append(float(python(LOAD, *load)))
                note(f"{command} from {tasks} tasks, {system}: {rates[system][-1]:.0f} ops/s")
            medians = {f"{system}_ops_per_s": median(rate) for system, rate in rates.items()}
            yield {"command": command, "tasks": tasks, **medians, "ratio": ratios(*rates.values())}
