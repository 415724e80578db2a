"""The listener for etcd clients against three etcd members, with the same client.

Values are random, and any error ends the run. A ratio above 1 is in Catena's favor. CPU time is
that of the servers, per operation.

examples:
  bench/run etcd target/release/catena --etcd etcd --loads update,range --output json
  bench/run etcd target/release/catena --etcd etcd --kube-apiserver kube-apiserver
  bench/run etcd target/release/catena --hold-gib 10    # memory and start time; needs no etcd
"""

import os
import shutil
import signal
import time
from argparse import Namespace
from contextlib import closing, suppress
from functools import partial
from http.client import HTTPConnection, HTTPException
from pathlib import Path

from runner.arguments import Parser, executable
from runner.cluster import Cluster, dev
from runner.kubernetes import ApiServer
from runner.load import SHARED_CONNECTIONS, LoadProgram, Steps, add_load_flags, interleave
from runner.process import TIMEOUT_S, BenchError, seconds_until
from runner.report import Row, Rows, alternating, median, note, ratios
from runner.systems import System, catena, start_etcd

# Each load's task and options, and the result that is compared.
LOADS: dict[str, tuple[str, Row, str]] = {
    "update": ("update", {"clients": 256}, "ops_per_s"),
    "range": ("workload", {"clients": 256, "workload": "get"}, "ops_per_s"),
    "hot-put": ("hot-put", {"clients": 48}, "ops_per_s"),
    "put": ("workload", {"workload": "put"}, "p50_us"),
    "get": ("workload", {"workload": "get"}, "p50_us"),
    "watch": ("watch", {"clients": 1000}, "p99_us"),
}
# Keys have 48 bytes, about as many as those of Kubernetes. Each connection has one member.
OPTIONS: Row = dict(prefix="/bench/configmaps/default/object", value_bytes=1024, order="ascending")
OPTIONS |= dict(pool=3 * SHARED_CONNECTIONS, pinned=True)
HELD_VALUE_BYTES = 10 << 10
# Time after which a large namespace counts as not loading.
LOAD_TIMEOUT_S = 3600


def add_flags(parser: Parser) -> None:
    parser.add_argument("--etcd", type=executable, metavar="PATH", help="the etcd to compare with")
    parser.add_argument("--kube-apiserver", type=executable, metavar="PATH", help="for configmaps")
    parser.names("--loads", [*LOADS, "configmaps"])
    add_load_flags(parser, rounds=3, seconds=2)
    parser.number("--keys", 100_000, "keys, with values of 1 KiB", least=256)
    parser.number("--configmaps", 20_000, "ConfigMaps of 1 KiB")
    parser.number("--hold-gib", None, "instead of comparing, hold this much in values of 10 KiB")


def measure(args: Namespace, program: LoadProgram, systems: dict[str, System], name: str) -> Row:
    task, options, compared = LOADS[name]

    def step(system: System) -> Row:
        # A single client uses each member in turn.
        system.endpoints.append(system.endpoints.pop(0))
        return program.run(system, OPTIONS | options | {"keys": args.keys}, task, TIMEOUT_S)

    steps: Steps = {(name, side): partial(step, system) for side, system in systems.items()}
    runs = {side: results for (_, side), results in interleave(steps, args.rounds).items()}
    columns: tuple[str, ...] = ("ops_per_s", "p50_us", "p99_us", "server_cpu_us")
    columns += ("least_endpoint_percent",) if task == "hot-put" else ()
    row = {f"{s}_{key}": median(run[key] for run in runs[s]) for key in columns for s in systems}
    ours, theirs = ([run[compared] for run in runs[side]] for side in systems)
    ratio = ratios(ours, theirs) if compared == "ops_per_s" else ratios(theirs, ours)
    return {"load": name} | row | {"compared": compared, "ratio": ratio}


def configmaps(args: Namespace, systems: dict[str, System]) -> Rows:
    runs: dict[str, list[Row]] = {side: [] for side in systems}
    for side in alternating(list(systems), args.rounds):
        with ApiServer() as server:
            server.start(args.kube_apiserver, systems[side].endpoints)
            create_s, list_s = server.create(args.configmaps), server.list_all(args.configmaps)
        systems[side].settle()
        runs[side].append({"create": create_s, "list": list_s, "both": create_s + list_s})
        note(f"configmaps, {side}: created in {create_s:.1f} s, listed in {list_s:.2f} s")
    for step in ("create", "list", "both"):
        ours, theirs = ([run[step] for run in runs[side]] for side in systems)
        times = {"catena_s": median(ours), "etcd_s": median(theirs)}
        yield {"configmaps": step} | times | {"ratio": ratios(theirs, ours)}


def gauge(node: Row, name: str) -> int:
    """Returns a metric of a node's listener, or 0 while the node does not respond."""
    connection = HTTPConnection(node["http"], timeout=5)
    with suppress(OSError, HTTPException), closing(connection):
        connection.request("GET", "/metrics")
        for line in connection.getresponse().read().decode().splitlines():
            if line.startswith((f"catena_etcd_{name} ", f"catena_etcd_{name}{{")):
                return int(line.split()[-1])
    return 0


def resident_bytes(node: Row) -> int:
    return int(Path(f"/proc/{node['pid']}/status").read_text().split("VmRSS:")[1].split()[0]) << 10


def wait_for_keys(node: Row, keys: int) -> None:
    if seconds_until(lambda: gauge(node, "keys") == keys, LOAD_TIMEOUT_S, 0.2) is None:
        raise BenchError(f"node {node['id']} lacks keys after {LOAD_TIMEOUT_S} s: lower --hold-gib")


def restart(cluster: Cluster, index: int, keys: int) -> float:
    """Kills a node, and returns the seconds from its next start until its listener serves."""
    old = cluster.ready()["nodes"][index]
    os.kill(old["pid"], signal.SIGKILL)
    cluster.processes[0].wait_until(
        "restarting a node",
        lambda: cluster.ready()["nodes"][index]["pid"] not in (old["pid"], None),
    )
    began = time.monotonic()
    wait_for_keys(old, keys)
    note(f"node {old['id']} serves {time.monotonic() - began:.1f} s after its start")
    return time.monotonic() - began


def hold(args: Namespace, program: LoadProgram) -> Row:
    """One node has the only replica. The other has none, so it grows by the listener's memory."""
    keys = (args.hold_gib << 30) // HELD_VALUE_BYTES
    with dev(args.binary, nodes=2, masters=1, replicas=1, supervise=True) as cluster:
        if shutil.disk_usage(cluster.dir).free < 2 * args.hold_gib << 30:
            raise BenchError(f"{cluster.dir} needs {2 * args.hold_gib} GiB: set TMPDIR elsewhere")
        member = cluster.status()["chains"][0]["members"][0]["node"] - 1
        nodes, spare = cluster.ready()["nodes"], 1 - member
        empty_bytes, began = resident_bytes(nodes[spare]), time.monotonic()
        system = catena(cluster, "etcd")
        options = OPTIONS | {"keys": keys, "value_bytes": HELD_VALUE_BYTES, "clients": 8}
        fill = program.start("fill", system, **options | {"endpoints": nodes[member]["etcd"]})
        while not fill.succeeds(10) and fill.returncode is None:
            note(f"{gauge(nodes[member], 'keys'):,} of {keys:,} keys")
        fill.output()
        row: Row = {"keys": keys, "fill_s": time.monotonic() - began}
        wait_for_keys(nodes[spare], keys)
        row["filled_rss_bytes_per_key"] = (resident_bytes(nodes[spare]) - empty_bytes) // keys
        system.settle()
        row["member_start_s"] = restart(cluster, member, keys)
        row["spare_start_s"] = restart(cluster, spare, keys)
        nodes = cluster.ready()["nodes"]
        row["rss_bytes_per_key"] = (resident_bytes(nodes[spare]) - empty_bytes) // keys
        row["index_bytes_per_key"] = gauge(nodes[spare], "index_bytes") // keys
        gets = options | {"workload": "get", "endpoints": nodes[spare]["etcd"]}
        program.run(catena(cluster, "etcd"), gets)
        return row | {"member_rss_mib": resident_bytes(nodes[member]) >> 20}


def run(args: Namespace) -> Rows:
    loads = [name for name in args.loads if name in LOADS]
    if args.hold_gib:
        with LoadProgram(args) as program:
            yield hold(args, program)
        return
    if not args.etcd:
        raise BenchError("there is nothing to compare with: pass --etcd, or use --hold-gib")
    if not loads and not args.kube_apiserver:
        raise BenchError("the load configmaps needs --kube-apiserver")
    with LoadProgram(args) as program, dev(args.binary) as cluster:
        systems = {"catena": catena(cluster, "etcd"), "etcd": start_etcd(cluster, args.etcd)}
        for system in systems.values() if loads else ():
            program.fill(system, args.keys, **OPTIONS)
        for name in loads:
            yield measure(args, program, systems, name)
        if "configmaps" in args.loads and args.kube_apiserver:
            yield from configmaps(args, systems)
        elif "configmaps" in args.loads:
            note("skipping configmaps, which needs --kube-apiserver")
