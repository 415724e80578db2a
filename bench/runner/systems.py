"""Catena and the stores that it is compared with, on loopback and with every write synced."""

import os
import socket
from dataclasses import dataclass
from pathlib import Path

from runner.cluster import Cluster
from runner.process import (
    TIMEOUT_S,
    Scope,
    cpu_s,
    free_address,
    host_and_port,
    require,
    seconds_until,
    sleep,
)
from runner.stores import Etcd, Host

# The key of `catena dev`'s ready file with the addresses for each protocol of the load program.
ENDPOINTS = {"sdk": "endpoints", "etcd": "etcd_endpoints", "resp": "resp_endpoints"}
# By default, Redis starts to replicate after five seconds.
REDIS = [
    "--save",
    "",
    *"--appendonly yes --appendfsync always --repl-diskless-sync-delay 0".split(),
]


@dataclass
class System:
    """Running servers, as one kind of client sees them."""

    name: str
    protocol: str
    endpoints: list[str]
    pids: list[int]
    dir: Path
    # The replicas that each write must wait for, if the server does not do so itself.
    wait_replicas: int = 0
    # True if it also waits for their disks, with WAITAOF.
    wait_aof: bool = False

    def settle(self, limit_s: float = TIMEOUT_S) -> None:
        """Waits until flushes and compactions have ended. The next system would pay for them."""

        def is_idle() -> bool:
            before = cpu_s(*self.pids)
            sleep(0.25)
            return cpu_s(*self.pids) - before < 0.035

        seconds_until(is_idle, limit_s, 0)
        os.sync()


def catena(cluster: Cluster, protocol: str = "sdk", name: str = "Catena") -> System:
    pids = cluster.pids() + cluster.pids("masters")
    return System(name, protocol, cluster.ready()[ENDPOINTS[protocol]], pids, cluster.dir)


def start_etcd(scope: Scope, binary: str) -> System:
    etcd = scope.enter_context(Etcd(binary))
    hosts = [Host(etcd, number, is_relayed=False) for number in (1, 2, 3)]
    # Large values would fill the default quota, because nothing compacts the history.
    etcd.start_hosts(hosts, quota_backend_bytes=8_000_000_000, log_level="error")
    pids = [process.pid for process in etcd.processes]
    return System("etcd", "etcd", [host.client for host in hosts], pids, etcd.dir)


def start_resp(scope: Scope, name: str, binary: str, ready: str, *words: object) -> System:
    """Returns once the log has `ready`, so that nothing is sent to another program's port."""
    host, port = host_and_port(address := free_address())
    (directory := scope.dir / f"{name}-{port}").mkdir()
    server = scope.spawn(binary, "--bind", host, "--port", port, "--dir", directory, *words)
    server.wait_until(f"logging {ready!r}", lambda: ready in server.out.read_text())
    return System(name, "resp", [address], [server.pid], directory)


def start_redis(scope: Scope, binary: str, name: str = "Redis") -> System:
    """Starts a primary and two replicas of Redis or Valkey."""
    system = start_resp(scope, name, binary, "Ready to accept connections", *REDIS)
    words = [*REDIS, "--replicaof", *host_and_port(system.endpoints[0])]
    for _ in range(2):
        system.pids += start_resp(scope, name, binary, "sync: Finished with success", *words).pids
        system.wait_replicas += 1
    # Redis before 7.2 does not have the command.
    with socket.create_connection(host_and_port(system.endpoints[0]), TIMEOUT_S) as server:
        server.sendall(b"WAITAOF 0 0 1\r\n")
        system.wait_aof = server.recv(1) == b"*"
    return system


def start_replicated_redis(scope: Scope) -> int:
    """Starts the Redis in PATH for its own tools, and returns the primary's port."""
    for program in ("redis-server", "redis-cli", "redis-benchmark"):
        require(program, "redis-server and redis-tools")
    return host_and_port(start_redis(scope, "redis-server").endpoints[0])[1]


def start_kvrocks(scope: Scope, binary: str, memory_mib: int) -> System:
    """Starts one node. Its memtables are those of Catena, and the block cache gets the rest."""
    memtable_mib = min(memory_mib // 16, 64)
    options = {
        "write_options.sync": "yes",
        "write_buffer_size": memtable_mib,
        "max_write_buffer_number": 2,
        "block_cache_size": memory_mib - 2 * memtable_mib,
    }
    words = [word for name, value in options.items() for word in (f"--rocksdb.{name}", value)]
    ready = "Ready to accept connections"
    return start_resp(scope, "Kvrocks", binary, ready, "--log-dir", "stdout", *words)
