"""Clusters of three hosts on loopback, with default settings, and the faults of their processes."""

import asyncio
import base64
import contextlib
import itertools
import json
import os
import socket
from abc import ABC, abstractmethod
from asyncio.subprocess import DEVNULL, PIPE, Process
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Self

from relay import Relay

START_TIMEOUT_S = 60.0
# etcd holds a write for 7 s when its leader is gone. A client that retries sees the election.
ETCD_RETRY_S = 0.25
# Below the ephemeral range, where no client can take them.
PORTS = itertools.cycle(range(10_000 + os.getpid() % 100 * 100, 32_000))
# The caller's variables could point a command at another cluster.
ENV = {name: it for name, it in os.environ.items() if not name.startswith(("CATENA_", "ETCD"))}


class StartError(Exception):
    pass


def free_port() -> int:
    for port in itertools.islice(PORTS, 1000):
        with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", port)):
            return port
    raise StartError("no free port on 127.0.0.1")


def local(port: int) -> str:
    return f"127.0.0.1:{port}"


class Host:
    """The processes of one machine. Its peers reach its member through `relay`."""

    def __init__(self, number: int) -> None:
        self.number, self.client_port = number, free_port()
        self.relay = Relay(free_port(), free_port())
        self.processes: list[Process] = []

    @property
    def member(self) -> Process:
        return self.processes[-1]


class Cluster(ABC):
    def __init__(self, program: str, directory: Path) -> None:
        self.program, self.directory = program, directory
        self.hosts = [Host(number) for number in (1, 2, 3)]
        self.tracers: list[Process] = []

    async def __aenter__(self) -> Self:
        for host in self.hosts:
            await host.relay.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        processes = [process for host in self.hosts for process in host.processes] + self.tracers
        for process in processes:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
        for process in processes:
            await process.wait()
        for host in self.hosts:
            host.relay.close()

    @abstractmethod
    async def start(self) -> None: ...

    @abstractmethod
    async def choose_victim(self, is_leader: bool, turn: int) -> Host: ...

    @abstractmethod
    async def put(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, key: str
    ) -> bool:
        """Writes a key. Returns false after an error, when the connection must be closed."""

    async def serve(self, host: Host, words: list[str], flags: dict[str, object]) -> None:
        args = [*words, *(f"--{name}={value}" for name, value in flags.items())]
        with (self.directory / f"host-{host.number}.log").open("ab") as log:
            process = await asyncio.create_subprocess_exec(
                self.program, *args, env=ENV, stdout=log, stderr=log
            )
        host.processes.append(process)

    async def wait_until(self, what: str, holds: Callable[[], Awaitable[bool]]) -> None:
        try:
            async with asyncio.timeout(START_TIMEOUT_S):
                while not await holds():
                    await asyncio.sleep(0.1)
        except TimeoutError:
            log = (self.directory / "host-1.log").read_text()[-2000:]
            raise StartError(f"timed out waiting until {what}:\n{log}") from None

    async def signal(self, processes: list[Process], number: int) -> None:
        for process in processes:
            process.send_signal(number)

    async def delay_syncs(self, processes: list[Process], seconds: float) -> None:
        calls = "fsync,fdatasync"
        for process in processes:
            delay = f"inject={calls}:delay_enter={round(seconds * 1e6)}"
            args = ["-f", "-qq", "-e", f"trace={calls}", "-e", delay, "-p", str(process.pid)]
            self.tracers.append(
                await asyncio.create_subprocess_exec("strace", *args, stderr=DEVNULL)
            )
        await asyncio.sleep(0.5)
        if any(tracer.returncode is not None for tracer in self.tracers):
            raise StartError("strace cannot attach to a process: run this as root")


class Catena(Cluster):
    """Each host has a master and a node. Clients use the Redis protocol."""

    def __init__(self, program: str, directory: Path) -> None:
        super().__init__(program, directory)
        self.masters = [local(free_port()) for _ in self.hosts]

    async def start(self) -> None:
        for host, address in zip(self.hosts, self.masters, strict=True):
            master = self.flags("master", host) | {"listen": address}
            await self.serve(host, ["serve", "master", "--bootstrap"], master)
            node = self.flags("node", host) | {
                "listen": local(host.relay.target_port),
                "advertise": local(host.relay.port),
                "resp-listen": local(host.client_port),
            }
            await self.serve(host, ["serve", "node"], node)
        await self.wait_until("the chain is healthy", self.is_healthy)

    def flags(self, kind: str, host: Host) -> dict[str, object]:
        return {
            "cluster-id": "ab" * 16,
            f"{kind}-id": host.number,
            "dir": self.directory / f"{kind}-{host.number}",
            "http": local(free_port()),
            "masters": ",".join(self.masters),
        }

    async def command(self, *words: str) -> Any:
        args = [*words, "--endpoints", ",".join(self.masters), "--output", "json"]
        process = await asyncio.create_subprocess_exec(
            self.program, *args, env=ENV, stdout=PIPE, stderr=DEVNULL
        )
        output, _ = await process.communicate()
        return json.loads(output.splitlines()[-1]) if output else {}

    async def is_healthy(self) -> bool:
        chains = (await self.command("status")).get("chains")
        return bool(chains) and chains[0]["state"] == "healthy"

    async def choose_victim(self, is_leader: bool, turn: int) -> Host:
        members = (await self.command("status"))["chains"][0]["members"]
        number = int(members[0 if is_leader else turn % len(members)]["node"])

        async def leads() -> bool:
            masters = (await self.command("status")).get("masters", [])
            if any(int(it["id"]) == number and it["role"] == "leader" for it in masters):
                return await self.is_healthy()
            await self.command("master", "transfer", str(number))
            return False

        if is_leader:
            await self.wait_until(f"master {number} leads", leads)
        return self.hosts[number - 1]

    async def put(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, key: str
    ) -> bool:
        writer.write(f"SET {key} value\r\n".encode())
        return await reader.readline() == b"+OK\r\n"


class Etcd(Cluster):
    """The victim is always the leader: the other members do not delay a write."""

    async def start(self) -> None:
        peers = ",".join(f"m{it.number}=http://{local(it.relay.port)}" for it in self.hosts)
        for host in self.hosts:
            flags: dict[str, object] = {
                "name": f"m{host.number}",
                "data-dir": self.directory / f"member-{host.number}",
                "listen-peer-urls": f"http://{local(host.relay.target_port)}",
                "initial-advertise-peer-urls": f"http://{local(host.relay.port)}",
                "listen-client-urls": f"http://{local(host.client_port)}",
                "advertise-client-urls": f"http://{local(host.client_port)}",
                "initial-cluster": peers,
            }
            await self.serve(host, [], flags)

        async def all_follow() -> bool:
            return all([(await self.status(host)).get("leader") for host in self.hosts])

        await self.wait_until("every member has a leader", all_follow)

    async def status(self, host: Host) -> Any:
        try:
            reader, writer = await asyncio.open_connection("127.0.0.1", host.client_port)
            with contextlib.closing(writer):
                return await post(reader, writer, "maintenance/status", {})
        except (OSError, EOFError):
            return {}

    async def choose_victim(self, is_leader: bool, turn: int) -> Host:
        for host in self.hosts:
            status = await self.status(host)
            if status and status["leader"] == status["header"]["member_id"]:
                return host
        raise StartError("etcd has lost its leader before the fault")

    async def put(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, key: str
    ) -> bool:
        body = {"key": base64.b64encode(key.encode()).decode(), "value": "dmFsdWU="}
        async with asyncio.timeout(ETCD_RETRY_S):
            return "header" in await post(reader, writer, "kv/put", body)


async def post(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, path: str, body: dict[str, str]
) -> Any:
    """Calls etcd's JSON gateway. A response without a length is an error, and is not read."""
    text = json.dumps(body)
    request = f"POST /v3/{path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(text)}\r\n\r\n"
    writer.write((request + text).encode())
    headers = (await reader.readuntil(b"\r\n\r\n")).decode().lower().splitlines()
    lengths = [int(line.split(":")[1]) for line in headers if line.startswith("content-length:")]
    return json.loads(await reader.readexactly(lengths[0])) if lengths else {}
