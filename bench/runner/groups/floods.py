"""What a flood costs a client with 50 small requests a second, a lock holder and an etcd lease.

Each flood gets a new cluster:
  puts          1,024 writers of 100 bytes
  large-puts    256 writers of 1 MB
  scans         512 readers of 100 rows
  full-scans    512 readers of 5,000 rows
  gets          1,024 readers of 100 bytes
  medium-gets   256 readers of 100 kB
  large-gets    256 readers of 1 MB
  watches       512 watchers of 200 writes of 1 kB a second
  idle-watches  4,096 watchers, more than the nodes admit
  scripts       64 Redis clients whose script only computes

The light client's columns are its median latencies, as multiples of those on the idle cluster. A
request fails with an error, or after 5 s. The lock and the lease have a TTL of 5 s. The flood's
clients run at a low priority, because real ones do not use the servers' cores.

examples:
  bench/run floods target/release/catena
  bench/run floods target/debug/catena --load-program target/debug/examples/load \\
      --floods scans,large-gets --connections shared --seconds 5
"""

import itertools
import json
import os
from argparse import Namespace
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from runner.arguments import Parser
from runner.cluster import Cluster, dev
from runner.load import LoadProgram, add_load_flags
from runner.process import TIMEOUT_S, BenchError, Process
from runner.report import Row, Rows, note
from runner.systems import ENDPOINTS, catena


@dataclass
class Flood:
    clients: int
    task: str = "workload"
    workload: str = "put"
    keys: int = 5000
    value_bytes: int = 100
    # The only protocol that has the task.
    protocol: str | None = None
    # The rate of a writer that runs beside the flood.
    writes_per_s: int = 0


FLOODS = {
    "puts": Flood(1024),
    "large-puts": Flood(256, keys=200, value_bytes=1_000_000),
    "scans": Flood(512, workload="scan"),
    "full-scans": Flood(512, "full-scan", "scan", protocol="sdk"),
    "gets": Flood(1024, workload="get"),
    "medium-gets": Flood(256, workload="get", keys=16, value_bytes=100_000),
    "large-gets": Flood(256, workload="get", keys=16, value_bytes=1_000_000),
    "watches": Flood(512, "follow", value_bytes=1000, protocol="sdk", writes_per_s=200),
    "idle-watches": Flood(4096, "follow", protocol="sdk"),
    "scripts": Flood(64, "script", protocol="resp"),
}
# The instances of the client library over which a flood is spread.
CONNECTIONS = {"shared": 1, "separate": 256}
# The light client's keys sort before the flood's, so that no flood scans or watches them.
BYSTANDER: Row = {"prefix": "a/", "keys": 1000}
RATE = 50
WARM_UP_MS = 2000
IDLE_MS = 2000


def add_flags(parser: Parser) -> None:
    add_load_flags(parser, rounds=1, seconds=10)
    parser.names("--floods", FLOODS)
    parser.names("--connections", CONNECTIONS)
    for flag, whose in ("--protocol", "the light client"), ("--flood-protocol", "the flood"):
        text = f"protocol of {whose} [default: sdk]"
        parser.add_argument(flag, choices=list(ENDPOINTS), default="sdk", help=text)
    parser.number("--nice", 19, "niceness of the flood's clients", least=0)
    parser.add_argument("--alone", action="store_true", help="measure only the flood's own rate")


def start_clients(
    args: Namespace, program: LoadProgram, cluster: Cluster, flood: Flood, pool: int
) -> dict[str, Process]:
    """Writes the flood's keys, and connects all clients. Closing its stdin starts each."""

    def start(task: str, protocol: str, **options: object) -> Process:
        system = catena(cluster, protocol)
        client = program.start(task, system, await_start=True, warm_up_ms=WARM_UP_MS, **options)
        client.wait_until("connecting", lambda: "connected" in client.err.read_text())
        return client

    protocol = flood.protocol or args.flood_protocol
    rows: Row = {"keys": flood.keys, "value_bytes": flood.value_bytes, "workload": flood.workload}
    if flood.workload != "put":
        program.start("fill", catena(cluster, protocol), clients=4, **rows).output()
    rows["overload"] = True
    clients = {"flood": start(flood.task, protocol, clients=flood.clients, pool=pool, **rows)}
    for thread in Path(f"/proc/{clients['flood'].pid}/task").iterdir():
        with suppress(ProcessLookupError):
            os.setpriority(os.PRIO_PROCESS, int(thread.name), args.nice)
    if rate := flood.writes_per_s:
        clients["writer"] = start("workload", protocol, clients=16, pool=1, rate=rate, **rows)
    if not args.alone:
        clients["bystander"] = start("bystander", args.protocol, rate=RATE, **BYSTANDER)
        clients |= {"lock": start("hold", "sdk"), "lease": start("hold", "etcd")}
    return clients


def measure(args: Namespace, program: LoadProgram, cluster: Cluster, name: str, pool: int) -> Row:
    system = catena(cluster, args.protocol)
    program.start("fill", system, **BYSTANDER).output()
    idle = program.run(system, BYSTANDER | {"rate": RATE, "duration_ms": IDLE_MS}, "bystander")
    if error := idle["first_error"]:
        raise BenchError(f"the idle cluster failed a {error}; lower the machine's load")
    clients = start_clients(args, program, cluster, FLOODS[name], pool)
    for client in clients.values():
        assert client.stdin
        client.stdin.close()
    limit_s = TIMEOUT_S + args.seconds
    results = {role: json.loads(client.output(limit_s)) for role, client in clients.items()}
    flood = results["flood"]
    row = {"flood_ops_per_s": round(flood["ops_per_s"], 1), "flood_failed": flood["failed"]}
    if args.alone:
        return row
    beside = results["bystander"]
    row["failed"] = beside["failed"]
    for kind, idle_us in idle["p50_us"].items():
        row[kind] = round(beside["p50_us"][kind] / idle_us, 2)
        row[f"{kind}_p50_us"] = [round(idle_us), round(beside["p50_us"][kind])]
    losses = {role: results[role]["lost"] for role in ("lock", "lease")}
    for role, error in (losses | {"the first failure": beside["first_error"]}).items():
        if error:
            note(f"  {role}: {error}")
    return row | {role: "lost" if loss else "kept" for role, loss in losses.items()}


def run(args: Namespace) -> Rows:
    runs = itertools.product(range(args.rounds), args.floods, args.connections)
    with LoadProgram(args) as program:
        for _, name, connections in runs:
            if name == "scans" and args.flood_protocol == "resp":
                note("scans are left out: Redis's protocol has no ordered scan")
                continue
            note(f"{name} on {connections} connections, for {args.seconds} s")
            with dev(args.binary) as cluster:
                result = measure(args, program, cluster, name, CONNECTIONS[connections])
            yield {"flood": name, "connections": connections} | result
