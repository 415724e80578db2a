"""Local Catena clusters, and the commands that run against them."""

import json
import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from runner.process import ENV, Process, Scope, flags, free_address

SMALL_NODE_MIB = 256


class Cluster(Scope):
    """A cluster without processes at first. `dev` or `serve` starts them."""

    def __init__(self, binary: str) -> None:
        super().__init__()
        self.binary, self.id, self.env = binary, "ab" * 16, dict(ENV)
        self.masters: list[str] = []

    def serve(self, kind: str, number: int, **options: object) -> Process:
        """Starts or restarts one master or node, as an operator would."""
        own = {f"{kind}_id": number, "dir": self.dir / f"{kind}-{number}", "http": free_address()}
        own["auth"] = "off"
        shared = flags(cluster_id=self.id, masters=",".join(self.masters), parent_pid=os.getpid())
        return self.spawn(self.binary, "serve", kind, *shared, *flags(**own | options))

    def ready(self) -> Any:
        """Returns the ready file of `catena dev`, which a restart of a process updates."""
        return json.loads((self.dir / "ready.json").read_text())

    def pids(self, role: str = "nodes") -> list[int]:
        return [it["pid"] for it in self.ready()[role] if it["pid"]]

    def start(self, *words: object, **options: object) -> Process:
        """Starts a command with JSON output."""
        return self.spawn(self.binary, *words, *flags(**options, output="json"), env=self.env)

    def run(self, *words: object, **options: object) -> list[Any]:
        return self.start(*words, **options).lines()

    def bench(self, **options: object) -> Any:
        return self.run("bench", **options)[0]

    def preload(self, **options: object) -> None:
        """Writes every key, which a workload of gets does first."""
        self.bench(workload="get", seconds=1, **options)

    def status(self) -> Any:
        """Returns the status, which has no entries if the cluster does not respond."""
        command = self.start("status")
        command.succeeds()
        lines = command.out.read_text().splitlines()
        return {"masters": [], "nodes": [], "chains": []} | json.loads(lines[-1] if lines else "{}")

    def commit_seq(self) -> int:
        """Returns the sum of the chains' commit points, which each write raises by one."""
        chains = self.status()["chains"]
        return sum(max(int(it["commit_seq"]) for it in chain["members"]) for chain in chains)

    def is_healthy(self) -> bool:
        return {chain["state"] for chain in self.status()["chains"]} == {"healthy"}


@contextmanager
def dev(binary: str, settings: str = "", **options: object) -> Iterator[Cluster]:
    """Runs `catena dev` with these flags, and with cluster settings in TOML."""
    with Cluster(binary) as cluster:
        if settings:
            options["settings"] = file = cluster.dir / "settings.toml"
            file.write_text(settings)
        ready_file = cluster.dir / "ready.json"
        own = flags(dir=cluster.dir / "dev", ready_file=ready_file, parent_pid=os.getpid())
        process = cluster.spawn(binary, "dev", *own, *flags(**options))
        # It then waits for its children.
        process.stop_signal = signal.SIGTERM
        process.wait_until("a cluster that serves", ready_file.exists)
        ready = cluster.ready()
        cluster.id, cluster.masters = ready["cluster_id"], [it["addr"] for it in ready["masters"]]
        cluster.env["CATENA_ENDPOINTS"] = ",".join(ready["endpoints"])
        for name in ("ca_file", "cert_file", "key_file") if "security" in ready else ():
            cluster.env[f"CATENA_{name.upper()}"] = ready["security"][name]
        yield cluster
    # The disk is busy with what was removed, and the next cluster would pay for it.
    os.sync()


@contextmanager
def small_dev(binary: str) -> Iterator[Cluster]:
    """Runs three nodes with little memory and log. By default, nine would keep 9 GiB of log."""
    budget = f"{3 * SMALL_NODE_MIB}MiB"
    with dev(binary, 'log_retained_bytes = "256MiB"', memory_budget=budget) as cluster:
        yield cluster
