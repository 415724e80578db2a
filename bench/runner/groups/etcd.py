"""The listener for etcd clients against three etcd members, with the same client.

The client is examples/etcd-load, beside BINARY. Build it first:
  cargo build --release -p catena-etcd-load --examples

Values are random, and any error ends the run. A ratio above 1 is in Catena's favor. CPU time is
per operation, and includes the background work that follows a run.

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
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPException
from pathlib import Path

from runner.arguments import Parser, executable
from runner.cluster import Cluster, dev
from runner.kubernetes import ApiServer
from runner.process import TIMEOUT_S, BenchError, Process, Scope, flags, seconds_until, sleep
from runner.report import Row, Rows, alternating, median, note, ratios
from runner.stores import Etcd, Host

# Each load's name for the client, its clients, and the result that is compared.
LOADS = {
    "update": ("update", 256, "ops_per_s"),
    "range": ("range", 256, "ops_per_s"),
    "hot-put": ("hot-put", 48, "ops_per_s"),
    "put": ("put", 1, "p50_us"),
    "get": ("range", 1, "p50_us"),
    "watch": ("watch", 1000, "p99_us"),
}
FILL_CLIENTS = 8
HELD_VALUE_BYTES = 10 << 10
# Time after which a large namespace counts as not loading.
LOAD_TIMEOUT_S = 3600


def add_flags(parser: Parser) -> None:
    parser.add_argument("--etcd", type=executable, metavar="PATH", help="the etcd to compare with")
    parser.add_argument("--kube-apiserver", type=executable, metavar="PATH", help="for configmaps")
    parser.names("--loads", [*LOADS, "configmaps"])
    parser.number("--rounds", 3, "rounds of each load")
    parser.number("--seconds", 2, "length of a run")
    parser.number("--keys", 100_000, "keys, with values of 1 KiB", least=256)
    parser.number("--configmaps", 20_000, "ConfigMaps of 1 KiB")
    parser.number("--hold-gib", None, "instead of comparing, hold this much in values of 10 KiB")


@dataclass
class System:
    endpoints: list[str]
    pids: list[int]

    def cpu_s(self) -> float:
        stats = [Path(f"/proc/{pid}/stat").read_text().rsplit(")")[-1].split() for pid in self.pids]
        return sum(int(stat[11]) + int(stat[12]) for stat in stats) / os.sysconf("SC_CLK_TCK")

    def settle(self) -> None:
        """Waits until flushes and compactions have ended. The other system would pay for them."""

        def is_idle() -> bool:
            before = self.cpu_s()
            sleep(0.25)
            return self.cpu_s() - before < 0.035

        seconds_until(is_idle, TIMEOUT_S, 0)
        os.sync()


def client_path(args: Namespace) -> Path:
    if not (path := Path(args.binary).parent / "examples/etcd-load").exists():
        raise BenchError(f"{path} is missing: cargo build --release -p catena-etcd-load --examples")
    return path


def start_client(
    args: Namespace, scope: Scope, load: str, endpoints: list[str], **options: object
) -> Process:
    return scope.spawn(client_path(args), load, *flags(endpoints=",".join(endpoints), **options))


def measure(args: Namespace, scope: Scope, systems: dict[str, System], name: str) -> Row:
    load, clients, compared = LOADS[name]
    options = {"clients": clients, "keys": args.keys, "seconds": args.seconds}
    runs: dict[str, list[Row]] = {side: [] for side in systems}
    for side in alternating(list(systems), args.rounds):
        system, turn = systems[side], len(runs[side]) % 3
        # A single client uses each member in turn.
        endpoints, before_s = system.endpoints[turn:] + system.endpoints[:turn], system.cpu_s()
        client = start_client(args, scope, load, endpoints, **options)
        client.output(TIMEOUT_S + args.seconds)
        [result] = client.lines()
        system.settle()
        runs[side].append(
            result | {"cpu_us": (system.cpu_s() - before_s) * 1e6 / result["operations"]}
        )
        note(f"{name}, {side}: {result[compared]:,.0f} {compared}")
    columns: tuple[str, ...] = ("ops_per_s", "p50_us", "p99_us", "cpu_us")
    columns += ("least_endpoint_percent",) if load == "hot-put" else ()
    row = {f"{s}_{key}": median(run[key] for run in runs[s]) for key in columns for s in systems}
    catena, etcd = ([run[compared] for run in runs[side]] for side in systems)
    ratio = ratios(catena, etcd) if compared == "ops_per_s" else ratios(etcd, catena)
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
        catena, etcd = ([run[step] for run in runs[side]] for side in systems)
        times = {"catena_s": median(catena), "etcd_s": median(etcd)}
        yield {"configmaps": step} | times | {"ratio": ratios(etcd, catena)}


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


def hold(args: Namespace) -> Row:
    """One node has the only replica. The other has none, so it grows by the listener's memory."""
    keys = (args.hold_gib << 30) // HELD_VALUE_BYTES
    with dev(args.binary, nodes=2, masters=1, replicas=1, supervise=True) as cluster:
        if shutil.disk_usage(cluster.dir).free < 2 * args.hold_gib << 30:
            raise BenchError(f"{cluster.dir} needs {2 * args.hold_gib} GiB: set TMPDIR elsewhere")
        member = cluster.status()["chains"][0]["members"][0]["node"] - 1
        nodes, spare = cluster.ready()["nodes"], 1 - member
        empty_bytes, began = resident_bytes(nodes[spare]), time.monotonic()
        options = {"keys": keys, "value_bytes": HELD_VALUE_BYTES, "clients": FILL_CLIENTS}
        fill = start_client(args, cluster, "fill", [nodes[member]["etcd"]], **options)
        while not fill.succeeds(10) and fill.returncode is None:
            note(f"{gauge(nodes[member], 'keys'):,} of {keys:,} keys")
        fill.output()
        row: Row = {"keys": keys, "fill_s": time.monotonic() - began}
        wait_for_keys(nodes[spare], keys)
        row["filled_rss_bytes_per_key"] = (resident_bytes(nodes[spare]) - empty_bytes) // keys
        System([], cluster.pids()).settle()
        row["member_start_s"] = restart(cluster, member, keys)
        row["spare_start_s"] = restart(cluster, spare, keys)
        nodes = cluster.ready()["nodes"]
        row["rss_bytes_per_key"] = (resident_bytes(nodes[spare]) - empty_bytes) // keys
        row["index_bytes_per_key"] = gauge(nodes[spare], "index_bytes") // keys
        start_client(args, cluster, "range", [nodes[spare]["etcd"]], **options).output(TIMEOUT_S)
        return row | {"member_rss_mib": resident_bytes(nodes[member]) >> 20}


def run(args: Namespace) -> Rows:
    loads = [name for name in args.loads if name in LOADS]
    if args.hold_gib or loads:
        client_path(args)
    if args.hold_gib:
        yield hold(args)
        return
    if not args.etcd:
        raise BenchError("there is nothing to compare with: pass --etcd, or use --hold-gib")
    if not loads and not args.kube_apiserver:
        raise BenchError("the load configmaps needs --kube-apiserver")
    with dev(args.binary) as cluster, Etcd(args.etcd) as etcd:
        hosts = [Host(etcd, number, is_relayed=False) for number in (1, 2, 3)]
        etcd.start_hosts(hosts)
        pids = cluster.pids() + cluster.pids("masters")
        systems = {
            "catena": System(cluster.ready()["etcd_endpoints"], pids),
            "etcd": System([host.client for host in hosts], [it.pid for it in etcd.processes]),
        }
        for side, system in systems.items() if loads else ():
            note(f"writing {args.keys:,} keys to {side}")
            options = {"keys": args.keys, "clients": FILL_CLIENTS}
            start_client(args, cluster, "fill", system.endpoints, **options).output()
            system.settle()
        for name in loads:
            yield measure(args, cluster, systems, name)
        if "configmaps" in args.loads and args.kube_apiserver:
            yield from configmaps(args, systems)
        elif "configmaps" in args.loads:
            note("skipping configmaps, which needs --kube-apiserver")
