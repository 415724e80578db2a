"""Unary gRPC calls from `h2load`, as a client in any language makes them.

`h2load` repeats one request, so all calls have the same key. It counts a failed call as a success,
because its HTTP status is 200, so this module verifies the calls.
"""

import base64
import os
import re
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from http.client import HTTPConnection

from runner.cluster import Cluster
from runner.load import Steps
from runner.process import TIMEOUT_S, BenchError, Scope, cpu_s, flags
from runner.report import Row
from runner.stores import post
from runner.systems import System, catena

CONNECTIONS, CALLS_PER_CONNECTION = 8, 32
IN_FLIGHT = CONNECTIONS * CALLS_PER_CONNECTION
# The calls that warm a server up, and whose rate sizes the first round.
WARM_UP_CALLS = 16 * IN_FLIGHT
KEY, VALUE = "bench/0000000000", os.urandom(100)
HEADERS = ["-H", "content-type: application/grpc", "-H", "te: trailers"]
SUMMARY = re.compile(r"finished in .*?([\d.]+) req/s.*\((\d+)\) data", re.DOTALL)


@dataclass
class Call:
    """One kind of call to one server."""

    system: System
    url: str
    # The fields of the request by number, each shorter than 128 bytes.
    fields: dict[int, bytes]
    # Writes the key, and returns its version or etcd's revision. Each write adds one to them.
    write: Callable[[], int]
    ops_per_s: float = 0

    def send(self, count: int) -> Row:
        message = b"".join(bytes([n << 3 | 2, len(data)]) + data for n, data in self.fields.items())
        with Scope() as scope:
            body, log = scope.dir / "body", scope.dir / "calls"
            # gRPC's framing: a flag for compression, and the length.
            body.write_bytes(len(message).to_bytes(5) + message)
            options = flags(requests=count, clients=min(CONNECTIONS, count), data=body)
            options += flags(max_concurrent_streams=CALLS_PER_CONNECTION, log_file=log)
            process = scope.spawn("h2load", *options, *HEADERS, self.url)
            summary = SUMMARY.search(process.output(TIMEOUT_S + count / 1000))
            # The log has the start, the status and the microseconds of each call.
            latencies = sorted(int(line.split()[2]) for line in log.read_text().splitlines())
            if not summary or len(latencies) != count:
                raise process.error("did not complete all calls")
        percentiles = {f"p{n}_us": latencies[count * n // 100] for n in (50, 99)}
        return {"ops_per_s": float(summary[1]), "data_bytes": int(summary[2])} | percentiles

    def measure(self, seconds: int) -> Row:
        """Makes a fixed number of calls, which can be verified exactly, as a fixed time cannot."""
        count = max(int(self.ops_per_s * seconds), IN_FLIGHT) if self.ops_per_s else WARM_UP_CALLS
        position, before_s = self.write(), cpu_s(*self.system.pids)
        result = self.send(count)
        server_cpu_us = (cpu_s(*self.system.pids) - before_s) * 1e6 / count
        data_bytes, self.ops_per_s = result.pop("data_bytes"), result["ops_per_s"]
        if self.url.endswith("/Put"):
            verified = self.write() - position - 1
        else:
            # Without writes, all responses have the same size. A failed call has none.
            response_bytes = self.send(1)["data_bytes"]
            verified = data_bytes // response_bytes if response_bytes >= len(VALUE) else 0
        if verified < count:
            raise BenchError(f"only {verified} of {count} calls of {self.url} have succeeded")
        return result | {"server_cpu_us": server_cpu_us, "client_cpu_us": None}


def catena_calls(cluster: Cluster) -> dict[tuple[str, str], Call]:
    def write() -> int:
        return int(cluster.run("put", KEY, VALUE.hex()[: len(VALUE)])[-1]["version"])

    def call(position: int, method: str, fields: dict[int, bytes]) -> Call:
        member = cluster.status()["chains"][0]["members"][position]["node"]
        address = cluster.ready()["nodes"][member - 1]["addr"]
        return Call(catena(cluster), f"http://{address}/catena.v1.Kv/{method}", fields, write)

    return {
        ("gRPC put", "Catena"): call(0, "Put", {3: KEY.encode(), 4: VALUE}),
        ("gRPC put", "Catena, at the tail"): call(-1, "Put", {3: KEY.encode(), 4: VALUE}),
        ("gRPC get", "Catena"): call(0, "Get", {2: KEY.encode()}),
    }


def etcd_calls(etcd: System) -> dict[tuple[str, str], Call]:
    def request(address: str, path: str, **body: bytes) -> Row:
        with closing(HTTPConnection(address, timeout=TIMEOUT_S)) as connection:
            encoded = {name: base64.b64encode(data).decode() for name, data in body.items()}
            if "header" not in (response := post(connection, path, encoded)):
                raise BenchError(f"etcd has failed {path}: {response}")
        return dict(response)

    status = {address: request(address, "maintenance/status") for address in etcd.endpoints}
    members = {member["header"]["member_id"]: address for address, member in status.items()}
    leader = members[status[etcd.endpoints[0]]["leader"]]

    def write() -> int:
        return int(request(leader, "kv/put", key=KEY.encode(), value=VALUE)["header"]["revision"])

    service = f"http://{leader}/etcdserverpb.KV"
    return {
        ("gRPC put", "etcd"): Call(etcd, f"{service}/Put", {1: KEY.encode(), 2: VALUE}, write),
        ("gRPC get", "etcd"): Call(etcd, f"{service}/Range", {1: KEY.encode()}, write),
    }


def steps(cluster: Cluster, etcd: System | None, seconds: int) -> Steps:
    """Warms the servers up, and returns the calls in an order that keeps each load's together."""
    calls = catena_calls(cluster) | (etcd_calls(etcd) if etcd else {})
    for call in calls.values():
        call.measure(seconds)
    order = sorted(calls, key=lambda names: names[0], reverse=True)
    return {names: partial(calls[names].measure, seconds) for names in order}
