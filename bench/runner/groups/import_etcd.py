"""The pause of writes while `catena import-etcd` moves three etcd members into three nodes.

A client writes to etcd at a fixed rate while the import copies and follows. The pause lasts from
the end of that client until every listener has acknowledged a put. A missing key fails the run.

examples:
  bench/run import-etcd target/release/catena --etcd etcd
  bench/run import-etcd target/release/catena --etcd etcd --keys 20000 --value-bytes 100000
"""

import base64
import json
import time
from argparse import Namespace
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path

from runner.arguments import Parser, executable
from runner.cluster import dev
from runner.load import LoadProgram, add_load_flags
from runner.process import TIMEOUT_S, BenchError, Process, seconds_until, sleep
from runner.report import Row, Rows, note, spread
from runner.systems import System, catena, start_etcd

# Time after which a copy counts as stuck.
COPY_TIMEOUT_S = 3600


def add_flags(parser: Parser) -> None:
    parser.add_argument("--etcd", type=executable, default="etcd", metavar="PATH")
    add_load_flags(parser, rounds=3, seconds=3)
    parser.number("--keys", 100_000, "keys in etcd")
    parser.number("--value-bytes", 1024, "size of a value")
    parser.number("--rate", 500, "puts per second")


def call(address: str, method: str, **fields: object) -> Row | None:
    """Returns the response of the JSON gateway, or None for an error."""
    with closing(HTTPConnection(address, timeout=TIMEOUT_S)) as connection:
        connection.request("POST", f"/v3/kv/{method}", json.dumps(fields))
        response = connection.getresponse()
        return dict(json.load(response)) if response.status == 200 else None


def key_count(address: str) -> int:
    first = base64.b64encode(b"\0").decode()
    found = call(address, "range", key=first, range_end=first, count_only=True)
    return int((found or {}).get("count", 0))


class Follower:
    """A run of `catena import-etcd --follow`."""

    def __init__(self, process: Process) -> None:
        self.process, self.peak_mib = process, 0

    def lags(self) -> list[int]:
        self.process.check_running()
        with suppress(OSError, IndexError):
            status = Path(f"/proc/{self.process.pid}/status").read_text()
            self.peak_mib = int(status.split("VmHWM:")[1].split()[0]) >> 10
        *lines, _ = self.process.err.read_text().split("\n")
        return [line["lag"] for line in map(json.loads, lines) if "lag" in line]


def move(args: Namespace, program: LoadProgram, etcd: System, options: Row) -> Row:
    source = ",".join(etcd.endpoints)
    with dev(args.binary) as cluster:
        writes = {"rate": args.rate, "clients": 16, "duration_ms": 1000 * COPY_TIMEOUT_S}
        writer = program.start("workload", etcd, **options, **writes)
        began = time.monotonic()
        follower = Follower(cluster.start("import-etcd", source, follow=True))
        if seconds_until(follower.lags, COPY_TIMEOUT_S, 0.1) is None:
            raise follower.process.error("does not finish its first copy")
        copy_s = time.monotonic() - began
        sleep(args.seconds)
        lag = follower.lags()[-1]

        writer.check_running()
        began = time.monotonic()
        writer.kill()
        writer.wait()
        cluster.run("import-etcd", source, finish=True)
        key = base64.b64encode(b"first").decode()
        listeners = catena(cluster, "etcd").endpoints
        for listener in listeners:
            while not call(listener, "put", key=key):
                if time.monotonic() - began > COPY_TIMEOUT_S:
                    raise BenchError(f"{listener} does not serve after the import")
                sleep(0.01)
        pause_s = time.monotonic() - began

        follower.process.output(TIMEOUT_S)
        if key_count(listeners[0]) != key_count(etcd.endpoints[0]) + 1:
            raise BenchError("Catena has other keys than etcd")
    note(f"copied in {copy_s:.1f} s, paused for {pause_s:.2f} s")
    return {"copy_s": copy_s, "lag": lag, "pause_s": pause_s, "follower_mib": follower.peak_mib}


def run(args: Namespace) -> Rows:
    options: Row = {"keys": args.keys, "value_bytes": args.value_bytes}
    options |= {"prefix": "/bench/configmaps/default/object"}
    with LoadProgram(args) as program:
        etcd = start_etcd(program, args.etcd)
        program.fill(etcd, **options, order="ascending")
        moves = [move(args, program, etcd, options) for _ in range(args.rounds)]
    yield {"keys": args.keys} | {name: spread(it[name] for it in moves) for name in moves[0]}
