"""One contended key on the Redis listener against Redis, under redis-benchmark.

The connections use the head's listener, or are spread over three nodes. Three client processes have
them in either case, because one alone would be a tenth faster. Redis has two replicas and
`appendfsync always`, and gets the same clients. `script` reads the key and writes it.

redis-benchmark cannot wait for replicas. With --valkey, the load program also compares one
node with a Valkey whose clients wait for all three disks with WAITAOF, or for memory with WAIT.

examples:
  bench/run hot-key target/release/catena
  bench/run hot-key target/release/catena --commands script --valkey valkey-server --output json
"""

import itertools
from argparse import Namespace
from functools import partial

from runner.arguments import Parser, executable
from runner.cluster import Cluster, dev
from runner.load import LoadProgram, Steps, add_load_flags, interleave
from runner.process import TIMEOUT_S, Scope, host_and_port, sleep
from runner.report import Rows, alternating, comparison, median, note, ratios
from runner.systems import catena, start_redis, start_replicated_redis

SCRIPT = "return redis.call('set', KEYS[1], (redis.call('get', KEYS[1]) or 0) + 1)"


def add_flags(parser: Parser) -> None:
    parser.names("--commands", ["incr", "script"])
    parser.number("--connections", 64, "connections to all nodes together")
    parser.add_argument("--valkey", type=executable, metavar="PATH", help="its server")
    add_load_flags(parser, rounds=3, seconds=3)


def call(scope: Scope, port: int, *words: str) -> str:
    return scope.spawn("redis-cli", "-h", "127.0.0.1", "-p", port, *words).output(TIMEOUT_S).strip()


def words_of(scope: Scope, port: int, command: str) -> list[str]:
    if command == "script":
        return ["evalsha", call(scope, port, "script", "load", SCRIPT), "1", "hot"]
    return ["incr", "hot"]


def against_waiting(args: Namespace, cluster: Cluster) -> Rows:
    ours, valkey = catena(cluster, "resp"), start_redis(cluster, args.valkey, "Valkey")
    sides = [("Catena", ours, None), ("Valkey", valkey, True), ("Valkey with WAIT", valkey, None)]
    with LoadProgram(args) as program:
        steps: Steps = {}
        for command, (name, system, wait_aof) in itertools.product(args.commands, sides):
            words = words_of(cluster, host_and_port(system.endpoints[0])[1], command)
            load = {"commands": " ".join(words), "clients": args.connections, "wait_aof": wait_aof}
            steps[command, name] = partial(program.run, system, load, "commands")
        yield from comparison(interleave(steps, args.rounds))


def rate(args: Namespace, scope: Scope, ports: list[int], command: str) -> float:
    """Counts by the key itself, because the nodes' clients would finish at different times."""
    words = words_of(scope, ports[0], command)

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
        if args.valkey:
            yield from against_waiting(args, cluster)
