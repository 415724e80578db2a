"""A local cluster with masters for `bench/scaling` and `bench/split`, in a temporary directory."""

import contextlib
import json
import os
import random
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

# Time after which a start or a stop counts as hung.
TIMEOUT_S = 60
# New nodes listen below the ephemeral range, where no client can take their ports.
PORTS = range(10_000, 32_000)
NODE_MEMORY_MIB = 256
# With the default, nine busy nodes would keep 9 GiB of log.
SETTINGS = 'log_retained_bytes = "256MiB"\n'


def fail(why):
    sys.exit(f"{sys.argv[0]}: {why}")


def note(text):
    print(text, file=sys.stderr, flush=True)


def positive(text):
    """Parses a flag that takes a whole number from 1."""
    if int(text) < 1:
        raise ValueError(text)
    return int(text)


def free_address():
    for port in random.sample(PORTS, 100):
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return f"127.0.0.1:{port}"
    fail("no free port on 127.0.0.1")


def is_listening(address):
    host, port = address.rsplit(":", 1)
    with socket.socket() as probe:
        return probe.connect_ex((host, int(port))) == 0


def stop(process):
    process.terminate()
    try:
        process.wait(TIMEOUT_S)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


class Cluster:
    """Three masters, three nodes and one shard. Closing `cleanup` stops and removes them."""

    def __init__(self, catena, cleanup):
        if not os.access(catena, os.X_OK):
            fail(f"{catena} is not an executable: build it with `cargo build --release`")
        self.catena, self.cleanup = os.path.abspath(catena), cleanup
        self.dir = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        # The caller's variables could point the commands at another cluster.
        self.env = {name: it for name, it in os.environ.items() if not name.startswith("CATENA_")}
        ready, settings = self.dir / "ready.json", self.dir / "settings.toml"
        settings.write_text(SETTINGS)
        dev = ["dev", "--dir", self.dir / "cluster", "--ready-file", ready, "--settings", settings]
        self.serve("dev", [*dev, "--memory-budget", f"{3 * NODE_MEMORY_MIB}MiB"], ready.exists)
        self.ready = json.loads(ready.read_text())
        self.endpoints = ["--endpoints", ",".join(self.ready["endpoints"])]
        self.node_pids = [node["pid"] for node in self.ready["nodes"]]
        self.master_pids = [master["pid"] for master in self.ready["masters"]]

    def serve(self, name, args, is_ready):
        log = self.dir / f"{name}.log"
        with log.open("w") as file:
            process = self.spawn(args, stdout=file, stderr=file)
        deadline = time.monotonic() + TIMEOUT_S
        while not is_ready():
            if process.poll() is not None or time.monotonic() > deadline:
                fail(f"{name} did not start:\n{log.read_text()}")
            time.sleep(0.01)
        return process

    def spawn(self, args, **streams):
        process = subprocess.Popen([self.catena, *map(str, args)], env=self.env, **streams)
        self.cleanup.callback(stop, process)
        return process

    def add_node(self):
        """Starts another node, as an operator would, and returns its process ID."""
        number, address = len(self.node_pids) + 1, free_address()
        flags = {
            "--cluster-id": self.ready["cluster_id"],
            "--node-id": number,
            "--dir": self.dir / f"node-{number}",
            "--listen": address,
            "--http": free_address(),
            "--masters": ",".join(master["addr"] for master in self.ready["masters"]),
            "--snapshot-store": self.ready["snapshot_store"],
            "--memory-budget": f"{NODE_MEMORY_MIB}MiB",
        }
        args = ["serve", "node", *(part for flag in flags.items() for part in flag)]
        process = self.serve(f"node-{number}", args, lambda: is_listening(address))
        # A graceful shutdown would first move the node's replicas.
        self.cleanup.callback(process.kill)
        self.node_pids.append(process.pid)
        return process.pid

    def start(self, *args):
        """Starts a command. `result` waits for it."""
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
        return self.spawn([*args, *self.endpoints, "--output", "json"], **pipes)

    def run(self, *args):
        return result(self.start(*args))


def result(command):
    """Waits for a command, and returns its lines of JSON."""
    output, errors = command.communicate()
    if command.returncode != 0:
        fail(f"`{' '.join(command.args)}` failed: {errors}{output}")
    return [json.loads(line) for line in output.splitlines()]
