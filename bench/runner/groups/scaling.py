"""The puts of a cluster that grows from three to six and nine nodes under load.

Each node is held to the same share of a core. The cluster starts with one shard and automatic
scaling, and then only gets new nodes. The last phase lifts the limits: if the rate rises, the
client was not the bottleneck. Takes about 7 minutes, needs root and version 1 of the `cpu` control
group, and fails if a put fails. JSON adds each second's puts and the masters' events.

examples:
  sudo bench/run scaling target/release/catena --plot docs/performance/scaling.svg
  sudo bench/run scaling target/debug/catena --clients 256 --hot-requests 50 --seconds 20,60,60,15
"""

import math
import os
import socket
import statistics
import time
from argparse import Namespace
from pathlib import Path

from runner.arguments import Parser
from runner.cluster import SMALL_NODE_MIB, Cluster, small_dev
from runner.plot import scaling_plot
from runner.process import BenchError, Process, free_address, host_and_port, sleep
from runner.report import Row, Rows, note, spread
from runner.throttle import Throttle

PHASES = {"3 nodes": 3, "6 nodes": 6, "9 nodes": 9, "no limit": 9}
WARM_UP_S = 1
# A phase is measured over its last third, and at most this long.
MEASURED_S_MAX = 40


def add_flags(parser: Parser) -> None:
    parser.number("--cpu-percent", 15, "share of a core for each node", least=10)
    parser.numbers("--seconds", "60,150,150,15", "lengths of the four phases")
    parser.number("--clients", 4096, "puts in flight")
    parser.number("--keys", 100_000, "distinct keys")
    parser.number("--hot-requests", None, "for `catena scaling enable`")
    parser.add_argument("--plot", type=Path, metavar="FILE", help="write an SVG of the rate")


def add_node(cluster: Cluster, number: int) -> int:
    address, store = free_address(), cluster.ready()["snapshot_store"]
    budget = f"{SMALL_NODE_MIB}MiB"
    node = cluster.serve("node", number, listen=address, snapshot_store=store, memory_budget=budget)

    def is_listening() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(host_and_port(address)) == 0

    node.wait_until("listening", is_listening)
    return node.pid


def cores_used(load: Process, pids: list[int], start: float, end: float) -> list[float]:
    """Returns the idle cores, and those of each process, between two times of the load."""

    def sample(at: float) -> list[float]:
        sleep(at - time.monotonic(), load)
        load.check_running()
        idle = Path("/proc/stat").read_text().split()[4:6]
        used = [Path(f"/proc/{it}/stat").read_text().split(")")[-1].split()[11:13] for it in pids]
        ticks = [sum(map(int, fields)) for fields in (idle, *used)]
        return [time.monotonic() * os.sysconf("SC_CLK_TCK"), *ticks]

    span, *spent = (new - old for old, new in zip(sample(start), sample(end), strict=True))
    return [round(ticks / span, 3) for ticks in spent]


def run(args: Namespace) -> Rows:
    if len(args.seconds) != len(PHASES) or args.cpu_percent > 100:
        raise BenchError("pass four lengths to --seconds, and at most 100 to --cpu-percent")
    if args.plot and not args.plot.parent.is_dir():
        raise BenchError(f"the directory of --plot does not exist: create {args.plot.parent}")
    phases: list[Row] = []
    with Throttle(args.cpu_percent) as throttle, small_dev(args.binary) as cluster:
        # The data must not grow during the measurement.
        cluster.preload(keys=args.keys)
        throttle.limit(*(nodes := cluster.pids()))
        cluster.run("scaling", "enable", hot_requests=args.hot_requests)
        # The load outlasts the last phase, which needs its process.
        options = dict(keys=args.keys, clients=args.clients, seconds=sum(args.seconds) + 2)
        load = cluster.start("bench", workload="put", timeline=True, **options)
        zero, end = time.monotonic() + WARM_UP_S, 0
        for (name, size), length in zip(PHASES.items(), args.seconds, strict=True):
            start, end = end, end + length
            note(f"second {start} of {sum(args.seconds)}: {name}")
            if name == "no limit":
                throttle.lift()
            while len(nodes) < size:
                nodes.append(add_node(cluster, len(nodes) + 1))
                throttle.limit(nodes[-1])
            since = end - min(MEASURED_S_MAX, math.ceil(length / 3))
            pids = [load.pid, *cluster.pids("masters"), *nodes]
            idle, client, *servers = cores_used(load, pids, zero + since, zero + end)
            phases.append(
                dict(phase=name, start_s=start, measured_from_s=since, end_s=end)
                | dict(shards=len(cluster.run("chain", "list")), node_cores=spread(servers[-size:]))
                | dict(master_cores=round(sum(servers[:-size]), 3))
                | dict(client_cores=client, idle_cores=idle)
            )
        [result], events = load.lines(), cluster.run("events")
    timeline, failed = result["timeline"], result["errors"] + result["unknown"]
    for it in phases:
        it["puts_per_s"] = round(statistics.mean(timeline[it["measured_from_s"] : it["end_s"]]))
        it["ratio"] = round(it["puts_per_s"] / max(phases[0]["puts_per_s"], 1), 2)
        yield it
    totals = dict(puts=result["ops"], failed=failed, slowest_put_ms=round(result["max_us"] / 1e3))
    yield totals | dict(timeline=timeline, events=events)
    if args.plot:
        args.plot.write_text(scaling_plot(phases[:-1], timeline, args.cpu_percent))
    if failed or "first_error" in result:
        raise BenchError(f"puts failed; the first error was: {result.get('first_error')}")
