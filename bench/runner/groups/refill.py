"""The time in which a member returns on a new disk, beside that of copying its files.

Each size gets a cluster of three nodes with one shard and default settings. In each round, the tail
is killed and restarted without its directory, while clients write at a fixed rate. The time runs
from that restart until the chain is whole. `sent` and `peak_disk` are the bytes that the node
received and the largest size of its tables, divided by the size of its source's tables. Both
include the writes of that time. Needs `ss`.

With --etcd or --valkey, that store then gets as many random values of the same size, and replaces a
member beside the same rate of puts. The time runs from the start of the new process until it serves
a linearizable read (etcd), or has its full sync in memory (Valkey).

examples:
  bench/run refill target/release/catena
  bench/run refill target/release/catena --keys 2000000 --etcd etcd --valkey valkey-server
"""

import os
import re
import shutil
import subprocess
import time
import urllib.request
from argparse import Namespace
from contextlib import suppress
from pathlib import Path

from runner.arguments import Parser, executable
from runner.cluster import Cluster
from runner.load import LoadProgram, add_load_flags
from runner.process import BenchError, free_address, require, seconds_until, sleep
from runner.replacement import STORES, STUCK_S
from runner.report import Row, Rows, note, spread

MEMBERS = 3
# The pause before a refill, as a multiple of the time that copying the files has taken.
SETTLE_FACTOR = 2


def add_flags(parser: Parser) -> None:
    parser.numbers("--keys", "2000000,20000000", "numbers of 100-byte rows; 0 for none", least=0)
    parser.numbers("--documents", "2000000", "numbers of JSON documents of 1 KiB", least=0)
    # Runs of the load follow each other until the chain is whole.
    add_load_flags(parser, rounds=3, seconds=10)
    parser.number("--rate", 2000, "puts per second")
    for store in STORES:
        text = f"also measure this server of {store}"
        parser.add_argument(f"--{store}", type=executable, metavar="PATH", help=text)


class Node:
    def __init__(self, cluster: Cluster, number: int) -> None:
        self.cluster, self.number, self.dir = cluster, number, cluster.dir / f"node-{number}"
        self.listen, self.http = free_address(), free_address()
        self.start()

    def start(self) -> None:
        options = dict(listen=self.listen, http=self.http, memory_budget="2GiB")
        self.process = self.cluster.serve("node", self.number, **options)

    def state_bytes(self) -> int:
        """Returns the size of the tables, or 0 while the node starts."""
        with suppress(OSError), urllib.request.urlopen(f"http://{self.http}/metrics") as page:
            return sum(map(int, re.findall(rb"(?m)^catena_state_bytes (\d+)$", page.read())))
        return 0

    def received_bytes(self) -> int:
        sockets = subprocess.check_output(["ss", "-tipn"], text=True)
        own = rf"pid={self.process.pid},.*\n.*?bytes_received:(\d+)"
        return sum(map(int, re.findall(own, sockets)))


def members(cluster: Cluster) -> list[int]:
    """Returns the members from head to tail, or none unless all are in sync."""
    chains = [it for it in cluster.status()["chains"] if all(m["in_sync"] for m in it["members"])]
    return [member["node"] for chain in chains for member in chain["members"]]


def copy_s(tables: Path, target: Path) -> float:
    """Returns the time to copy and sync the files of a stopped node."""
    began = time.monotonic()
    for file in shutil.copytree(tables, target).iterdir():
        with file.open("rb") as copy:
            os.fsync(copy.fileno())
    took = time.monotonic() - began
    shutil.rmtree(target)
    return took


def measure(cluster: Cluster, nodes: dict[int, Node], options: Row) -> Row:
    *_, source, victim = (nodes[number] for number in members(cluster))
    victim.process.kill()
    victim.process.wait()
    copied_s = copy_s(victim.dir / "state/lsm", cluster.dir / "copy")
    shutil.rmtree(victim.dir)
    source.process.wait_until("a shorter chain", lambda: len(members(cluster)) == MEMBERS - 1)
    os.sync()
    # A device can stay busy with the copied and deleted files after that, which delays every put.
    sleep(SETTLE_FACTOR * copied_s)
    loads, sizes = [cluster.start("bench", **options)], [0]
    sleep(2)

    def is_whole() -> bool:
        if loads[-1].poll() is not None:
            loads.append(cluster.start("bench", **options))
        sizes.append(victim.state_bytes())
        return len(members(cluster)) == MEMBERS

    stored = source.state_bytes()
    victim.start()
    if (took := seconds_until(is_whole, STUCK_S, 0.2)) is None:
        raise BenchError(f"the chain is not whole after {STUCK_S} s: see `catena why chain/1`")
    note(f"{options['keys']:,} rows: refilled in {took} s, copied in {copied_s:.2f} s")
    return {
        "tables_mib": stored >> 20,
        "refill_s": took,
        "copy_s": copied_s,
        "sent": victim.received_bytes() / stored,
        "peak_disk": max(*sizes, victim.state_bytes()) / stored,
        "slowest_put_ms": max(load.lines()[0]["max_us"] for load in loads) // 1000,
    }


def run(args: Namespace) -> Rows:
    require("ss", "iproute2")
    small: list[Row] = [dict(keys=it, value_size=100) for it in args.keys if it]
    large: list[Row] = [
        dict(keys=it, value_size=1024, values="json") for it in args.documents if it
    ]
    for data in small + large:
        with Cluster(args.binary) as cluster:
            cluster.masters = [address := free_address()]
            cluster.env["CATENA_ENDPOINTS"] = address
            master = cluster.serve("master", 1, listen=address, bootstrap=True)
            nodes = {number: Node(cluster, number) for number in range(1, MEMBERS + 1)}
            master.wait_until("a healthy chain", cluster.is_healthy)
            cluster.preload(pipeline=8, timeout="60s", **data)
            for number in nodes:
                cluster.run("node", "compact", number, timeout=f"{STUCK_S}s")
            master.wait_until("a healthy chain", cluster.is_healthy)
            load = data | dict(workload="put", rate=args.rate, seconds=args.seconds)
            rounds = [measure(cluster, nodes, load) for _ in range(args.rounds)]
        figures = {name: spread(it[name] for it in rounds) for name in rounds[0]}
        for name, store in STORES.items():
            if binary := getattr(args, name):
                with LoadProgram(args) as program:
                    rows = {"keys": data["keys"], "value_bytes": data["value_size"]}
                    times = store(program, binary, rows, args.rate)
                    figures[f"{name}_s"] = spread(next(times) for _ in range(args.rounds))
        yield {"rows": data["keys"], "value_bytes": data["value_size"]} | figures
