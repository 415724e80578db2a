"""Catena and etcd on three hosts with default settings, and one client connection to each."""

import base64
import json
import socket
from collections.abc import Iterator
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException
from typing import Any

from runner.cluster import Cluster
from runner.process import BenchError, Process, Scope, flags, free_address, host_and_port
from runner.relay import Relay

# etcd holds a write for 7 s when its leader is gone. A client that retries sees the election.
ETCD_RETRY_S = 0.25


class Host:
    """The processes of one machine, with the member last. Peers reach it at `peer`."""

    def __init__(self, scope: Scope, number: int, is_relayed: bool = True) -> None:
        self.number, self.client, self.relay = number, free_address(), Relay(scope)
        self.peer = self.relay.address if is_relayed else self.relay.target
        self.processes: list[Process] = []


class Catena(Cluster):
    """Each host has a master and a node. Clients use the Redis protocol."""

    def start_hosts(self, hosts: list[Host]) -> None:
        self.masters = [free_address() for _ in hosts]
        self.env["CATENA_ENDPOINTS"] = ",".join(self.masters)
        for host, address in zip(hosts, self.masters, strict=True):
            relayed = {"listen": host.relay.target, "advertise": host.peer}
            master = self.serve("master", host.number, listen=address, bootstrap=True)
            node = self.serve("node", host.number, resp_listen=host.client, **relayed)
            host.processes = [master, node]
        self.processes[0].wait_until("a healthy chain", self.is_healthy)

    def choose_victim(self, hosts: list[Host], is_leader: bool, turn: int) -> Host:
        """Returns each member in turn, or the head after making its master the leader."""
        members = self.run("status")[-1]["chains"][0]["members"]
        number: int = members[0 if is_leader else turn % len(members)]["node"]

        def leads() -> bool:
            if any(
                it["id"] == number and it["role"] == "leader" for it in self.status()["masters"]
            ):
                return self.is_healthy()
            self.start("master", "transfer", number).succeeds()
            return False

        if is_leader:
            hosts[number - 1].processes[0].wait_until("becoming the leader", leads)
        return hosts[number - 1]

    def puts(self, host: Host, key: str) -> Iterator[None]:
        """Writes on one connection, and yields after each acknowledgment until the first error."""
        with socket.create_connection(host_and_port(host.client)) as it, it.makefile("rb") as file:
            while it.send(f"SET {key} value\r\n".encode()) and file.readline() == b"+OK\r\n":
                yield


class Etcd(Scope):
    """Clients use the JSON gateway."""

    def __init__(self, binary: str) -> None:
        super().__init__()
        self.binary = binary

    def start_hosts(self, hosts: list[Host]) -> None:
        for host in hosts:
            options = flags(
                name=f"m{host.number}",
                data_dir=self.dir / f"member-{host.number}",
                listen_peer_urls=f"http://{host.relay.target}",
                initial_advertise_peer_urls=f"http://{host.peer}",
                listen_client_urls=f"http://{host.client}",
                advertise_client_urls=f"http://{host.client}",
                initial_cluster=",".join(f"m{it.number}=http://{it.peer}" for it in hosts),
            )
            host.processes = [self.spawn(self.binary, *options)]
        self.processes[0].wait_until(
            "a leader", lambda: all(self.status(host).get("leader") for host in hosts)
        )

    def status(self, host: Host) -> Any:
        with suppress(OSError), closing(HTTPConnection(host.client, timeout=2)) as connection:
            return post(connection, "maintenance/status", {})
        return {}

    def choose_victim(self, hosts: list[Host], is_leader: bool, turn: int) -> Host:
        """Returns the leader: the other members do not delay a write."""
        for host in hosts:
            status = self.status(host)
            if "leader" in status and status["leader"] == status["header"]["member_id"]:
                return host
        raise BenchError(
            "etcd lost its leader before the fault: lower --jobs or the machine's load"
        )

    def puts(self, host: Host, key: str) -> Iterator[None]:
        body = {"key": base64.b64encode(key.encode()).decode(), "value": "dmFsdWU="}
        with closing(HTTPConnection(host.client, timeout=ETCD_RETRY_S)) as connection:
            while "header" in post(connection, "kv/put", body):
                yield


def post(connection: HTTPConnection, path: str, body: dict[str, str]) -> Any:
    with suppress(HTTPException, ValueError):
        connection.request("POST", f"/v3/{path}", json.dumps(body))
        return json.load(connection.getresponse())
    return {}
