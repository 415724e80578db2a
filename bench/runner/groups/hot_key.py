"""One contended key on the Redis listener against Redis, under redis-benchmark.

The connections use the head's listener, or are spread over three nodes. Three client processes have
them in either case, because one alone would be a tenth faster. Redis has two replicas and
`appendfsync always`, and gets the same clients. `script` reads the key and writes it.

examples:
  bench/run hot-key target/release/catena
  bench/run hot-key target/release/catena --commands script --output json
"""

import itertools
from argparse import Namespace

from runner.arguments import Parser
from runner.cluster import dev
from runner.process import TIMEOUT_S, Scope, host_and_port, sleep
from runner.report import Rows, alternating, median, note, ratios
from runner.systems import start_replicated_redis

SCRIPT = "return redis.call('set', KEYS[1], (redis.call('get', KEYS[1]) or 0) + 1)"


def add_flags(parser: Parser) -> None:
    parser.names("--commands", ["incr", "script"])
    parser.number("--connections", 64, "connections to all nodes together")
    parser.number("--rounds", 3, "rounds of each load")
    parser.number("--seconds", 3, "length of a run")


def call(scope: Scope, port: int, *words: str) -> str:
    return scope.spawn("redis-cli", "-h", "127.0.0.1", "-p", port, *words).output(TIMEOUT_S).strip()


def rate(args: Namespace, scope: Scope, ports: list[int], command: str) -> float:
    """Counts by the key itself, because the nodes' clients would finish at different times."""
    words = ["incr", "hot"]
    if command == "script":
        words = ["evalsha", call(scope, ports[0], "script", "load", SCRIPT), "1", "hot"]

    def sample() -> tuple[int, float]:
        seconds, microseconds = call(scope, ports[0], "time").split()
        return int(call(scope, ports[0], "get", "hot") or 0), int(seconds) + int(microseconds) / 1e6

    clients = []
    for number, port in enumerate(ports):
        share = len(range(number, args.connections, len(ports)))
        options = f"-h 127.0.0.1 -p {port} -c {share} -n 1000000000 -q".split()
        clients.append(scope.spawn("redis-benchmark", *options, *words))
    sleep(0.5, *clients)
    before, began = sample()
    sleep(args.seconds, *clients)
    after, ended = sample()
    for client in clients:
        if client.poll() is not None:
            raise client.error("ended early")
        client.kill()
        client.wait()
    return (after - before) / (ended - began)


def run(args: Namespace) -> Rows:
    with dev(args.binary) as cluster:
        listeners = [host_and_port(node["resp"])[1] for node in cluster.ready()["nodes"]]
        systems = {"catena": listeners, "redis": [start_replicated_redis(cluster)] * len(listeners)}
        for command, nodes in itertools.product(args.commands, [1, len(listeners)]):
            rates: dict[str, list[float]] = {system: [] for system in systems}
            for system in alternating(list(systems), args.rounds):
                ports = [systems[system][client % nodes] for client in range(len(listeners))]
                rates[system].append(rate(args, cluster, ports, command))
                note(f"{command} through {nodes} nodes, {system}: {rates[system][-1]:.0f} ops/s")
            medians = {f"{system}_ops_per_s": median(it) for system, it in rates.items()}
            yield {"command": command, "nodes": nodes, **medians, "ratio": ratios(*rates.values())}
