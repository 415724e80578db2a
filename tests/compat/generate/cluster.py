"""Runs the processes and commands of a release, and archives what they have written."""

import base64
import datetime
import json
import shutil
import subprocess
import tempfile
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

Json = dict[str, Any]

# A node dials the addresses in its stored config, so the tests know these ports too.
MASTER_PORT = 17533
FIRST_NODE_PORT = 17433
WAIT_TIMEOUT_S = 60
# A master stores a snapshot, and logs that, up to ten seconds after a change.
MASTER_SETTLES_S = 12


@dataclass(frozen=True)
class Release:
    """A release's binary and protocol level, and the directory for its fixtures."""

    binary: Path
    level: int
    out: Path

    def pack(self, name: str, directory: Path, members: Sequence[str] = (".",)) -> None:
        """Archives the members of a directory; runs of zeros become holes."""
        with tempfile.TemporaryDirectory() as copy:
            copying = ["cp", "-r", "--sparse=always", *members, copy]
            subprocess.run(copying, cwd=directory, check=True)
            flags = "--create --sparse --sort=name --owner=0 --group=0 --numeric-owner".split()
            flags += ["--exclude=reserve", "--use-compress-program=gzip -9n"]
            archive = self.out / f"{name}.tar.gz"
            subprocess.run(["tar", *flags, "-f", archive, "-C", copy, "."], check=True)

    def record(self, name: str, lines: Iterable[Json]) -> None:
        text = "".join(json.dumps(line, separators=(",", ":")) + "\n" for line in lines)
        (self.out / name).write_text(text)


def wait(condition: Callable[[], object], interval_s: float = 0.1) -> None:
    deadline = time.monotonic() + WAIT_TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(interval_s)


def now() -> str:
    """Returns a time after every acknowledged write and before every later one."""
    time.sleep(0.3)
    moment = datetime.datetime.now(datetime.UTC).isoformat(timespec="milliseconds")
    time.sleep(0.3)
    return moment.replace("+00:00", "Z")


def contents(rows: Iterable[Json]) -> dict[bytes, bytes]:
    """Returns the keys and values of the rows that a command printed."""

    def decode(value: str | Json) -> bytes:
        return value.encode() if isinstance(value, str) else base64.b64decode(value["base64"])

    return {decode(row["key"]): decode(row["value"]) for row in rows}


def json_lines(lines: Iterable[object]) -> bytes:
    return "\n".join(map(json.dumps, lines)).encode()


class Cluster:
    """Masters and their nodes on a loopback address. Processes are named like `node-1`."""

    def __init__(self, release: Release, cluster_id: int, host: str) -> None:
        self.release = release
        self.id = f"{cluster_id:032x}"
        self.host = host
        self.master = f"{host}:{MASTER_PORT}"
        self.masters = [self.master]
        self.scratch = tempfile.TemporaryDirectory()
        self.dir = Path(self.scratch.name)
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.env = {
            "CATENA_PROFILES_FILE": "/dev/null",
            "CATENA_ENDPOINTS": f"{self.node(1)},{self.master}",
        }

    def close(self) -> None:
        for name in list(self.processes):
            self.stop(name)
        self.scratch.cleanup()

    def node(self, node_id: int) -> str:
        return f"{self.host}:{FIRST_NODE_PORT + node_id - 1}"

    def call(self, *args: str | Path, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
        command = [self.release.binary, "--output", "json", *args]
        return subprocess.run(command, cwd=self.dir, env=self.env, input=stdin, capture_output=True)

    def run(self, *args: str | Path, stdin: bytes = b"") -> list[Json]:
        done = self.call(*args, stdin=stdin)
        assert done.returncode == 0, done
        return [json.loads(line) for line in done.stdout.splitlines()]

    def each(self, commands: str) -> None:
        for command in commands.strip().splitlines():
            self.run(*command.split())

    def serve(self, name: str, flags: str) -> None:
        kind, number = name.split("-")
        listen = self.masters[int(number) - 1] if kind == "master" else self.node(int(number))
        flags = f"""serve {kind} --{kind}-id {number} --cluster-id {self.id} --dir {name}
            --listen {listen} --masters {",".join(self.masters)} {flags}"""
        with open(self.dir / f"{name}.log", "a") as log:
            command = [str(self.release.binary), *flags.split()]
            self.processes[name] = subprocess.Popen(command, cwd=self.dir, env={}, stderr=log)

    def stop(self, name: str, gracefully: bool = False) -> None:
        process = self.processes.pop(name)
        if gracefully:
            process.terminate()
        else:
            process.kill()
        process.wait()

    def issue_certificates(self, holders: Iterable[str]) -> None:
        """Creates a CA and the certificates of these processes. Commands then run as an admin."""
        self.run("cert", "ca", "--cluster-id", self.id)
        for holder in holders:
            self.run("cert", *holder.split("-"), "--host", self.host)
        self.run("cert", "admin", "root")
        self.env |= {
            "CATENA_CA_FILE": "certs/ca.pem",
            "CATENA_CERT_FILE": "certs/admin-root.pem",
            "CATENA_KEY_FILE": "certs/admin-root.key",
        }

    def tables(self, node: str) -> list[Path]:
        """Returns the files of a node's tables, which were directories before level 5."""
        pattern = "[0-9a-f]" * 16 if self.release.level >= 5 else "tables/*"
        found = sorted((self.dir / node / "state").rglob(pattern))
        assert found, "the node has no tables"
        return found

    def status(self) -> Json:
        status: Json = json.loads(self.call("status").stdout or "{}")
        return status

    def wait_healthy(self) -> None:
        def is_healthy() -> bool:
            status = self.status()
            states = {chain["state"] for chain in status.get("chains", [])}
            return status.get("level") == self.release.level and states == {"healthy"}

        wait(is_healthy)
        if self.release.level >= 3:
            wait(lambda: self.call("chain", "keep-together", "list").returncode == 0)

    def wait_event(self, action: str, controller: str) -> None:
        def is_logged() -> bool:
            events = map(json.loads, self.call("events", "--limit", "1000").stdout.splitlines())
            return any((it["action"], it["controller"]) == (action, controller) for it in events)

        wait(is_logged)

    def record_master(self, name: str) -> None:
        """Kills the master once its state has settled, and archives it with that state."""
        time.sleep(MASTER_SETTLES_S)
        self.run("backup", "create", "master.backup")
        backup = json.loads((self.dir / "master.backup").read_text().splitlines()[1])
        self.release.record(f"{name}.json", [backup["state"]])
        self.stop("master-1")
        self.release.pack(name, self.dir / "master-1")


class RollbackCluster(Cluster, ABC):
    """A cluster that keeps an early copy of its master's directory."""

    @abstractmethod
    def start(self, name: str) -> None:
        """Starts a process, with the directory `snapshots` as its snapshot store."""

    def bootstrap(self) -> None:
        self.start("master-1")
        self.start("node-1")
        self.wait_healthy()
        self.stop("master-1", gracefully=True)
        shutil.copytree(self.dir / "master-1", self.dir / "master.early")
        self.start("master-1")
        self.wait_healthy()

    def roll_back_master(self) -> None:
        """Starts the master from the early copy, so that it adopts what the nodes know."""
        shutil.rmtree(self.dir / "master-1")
        shutil.rmtree(self.dir / "snapshots")
        shutil.copytree(self.dir / "master.early", self.dir / "master-1")
        self.start("master-1")
        self.wait_event("adopt", "membership")
