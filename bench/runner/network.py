"""Hosts in network namespaces, and a router between them that can fail their connections.

A namespace belongs to a thread, and to the threads and processes that it starts. The namespaces
have no names, so the kernel removes them with their last process.
"""

import ctypes
import os
import subprocess
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from runner.process import BenchError, Scope, host_and_port

LIBC = ctypes.CDLL(None, use_errno=True)
CLONE_NEWNET = 0x4000_0000
# The IP address of the host that dials, and the address that it dials.
Connection = tuple[str, str]


class Network:
    """Moves this thread to the router, where it reaches every host, until the scope ends."""

    def __init__(self, scope: Scope) -> None:
        self.scope = scope
        self.hosts: dict[str, int] = {}
        scope.callback(enter, self.open_current())
        self.router = self.enter_new()
        Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
        run("ip -batch -", "link set lo up")

    def open_current(self) -> int:
        namespace = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
        self.scope.callback(os.close, namespace)
        return namespace

    def enter_new(self) -> int:
        check(LIBC.unshare(CLONE_NEWNET))
        return self.open_current()

    def add_host(self, number: int) -> str:
        """Returns the IP address of a new host."""
        ip, gateway, port = f"10.78.{number}.2", f"10.78.{number}.1", f"host{number}"
        self.hosts[ip] = self.enter_new()
        run(
            "ip -batch -",
            f"link add eth0 type veth peer name {port} netns /proc/{os.getpid()}/fd/{self.router}",
            f"addr add {ip}/24 dev eth0",
            "link set lo up",
            "link set eth0 up",
            f"route add default via {gateway}",
        )
        enter(self.router)
        run("ip -batch -", f"addr add {gateway}/24 dev {port}", f"link set {port} up")
        return ip

    @contextmanager
    def on(self, ip: str) -> Iterator[None]:
        """Starts the processes of the block on this host."""
        enter(self.hosts[ip])
        try:
            yield
        finally:
            enter(self.router)

    def fail(self, connections: Iterable[Connection]) -> None:
        """Silences exactly these connections, new and established ones, all at once."""
        rules = []
        for source, address in connections:
            ip, port = host_and_port(address)
            rules.append(f"ip saddr {source} ip daddr {ip} tcp dport {port} drop")
            rules.append(f"ip saddr {ip} ip daddr {source} tcp sport {port} drop")
        run(
            "nft -f -",
            "add table ip faults",
            "add chain ip faults links { type filter hook forward priority 0; }",
            "flush chain ip faults links",
            *(f"add rule ip faults links {rule}" for rule in rules),
        )


def enter(namespace: int) -> None:
    check(LIBC.setns(namespace, CLONE_NEWNET))


def check(result: int) -> None:
    if result != 0:
        why = os.strerror(ctypes.get_errno())
        raise BenchError(f"cannot enter a network namespace: {why}: run this as root")


def run(command: str, *lines: str) -> None:
    text = "".join(f"{line}\n" for line in lines)
    ended = subprocess.run(command.split(), input=text, text=True, capture_output=True)
    if ended.returncode != 0:
        raise BenchError(f"`{command}` failed: {ended.stderr.strip()}")
