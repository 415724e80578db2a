"""podman with a store of its own, and a network for its containers."""

import itertools
import os
import resource
import threading
from dataclasses import dataclass
from pathlib import Path

from commands import Finished, attempt, run

BASE = "localhost/base"
OPEN_FILES_MAX = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
# The size of /etc/hosts, which is padded so that one write replaces it.
HOSTS_BYTES = 16 << 10


def configure(directory: Path) -> None:
    """Makes podman work without cgroups and systemd, and within this process's limits."""
    limits = [f"nofile={OPEN_FILES_MAX}:{OPEN_FILES_MAX}", "nproc=4096:4096"]
    (directory / "containers.conf").write_text(
        f'[containers]\ncgroups = "disabled"\ndefault_ulimits = {limits}\n'
        '[engine]\nruntime = "crun"\ncgroup_manager = "cgroupfs"\nevents_logger = "none"\n'
        'pull_policy = "never"\n'
    )
    (directory / "storage.conf").write_text(
        f'[storage]\ndriver = "overlay"\ngraphroot = "{directory}/store"\n'
        'runroot = "/run/containers"\n'
    )
    os.environ["CONTAINERS_CONF"] = str(directory / "containers.conf")
    os.environ["CONTAINERS_STORAGE_CONF"] = str(directory / "storage.conf")
    # A build does not read those settings. The "host" is the tests' own network namespace.
    flags = ["--runtime-flag=cgroup-manager=disabled", "--pull-never", "--network=host"]
    flags += [f"--ulimit={limit}" for limit in limits]
    os.environ["IMAGE_BUILD_FLAGS"] = " ".join([*flags, "--layers=false"])


def execute(container: str, *words: str) -> Finished:
    return attempt("podman", "exec", container, *words)


@dataclass(frozen=True)
class Host:
    """A network namespace on the bridge."""

    name: str
    address: str

    def set_link(self, state: str) -> None:
        """With `down`, the host drops all packets, as if it had lost power."""
        run("ip", "link", "set", self.name, state)

    def remove(self) -> None:
        run("ip", "netns", "delete", self.name)


class Network:
    """A bridge without a route to anything else. No address is used twice."""

    def __init__(self, directory: Path) -> None:
        self._hosts_file = directory / "hosts"
        self._hosts_file.touch(0o644)
        self._numbers = itertools.count(2)
        self._lock = threading.Lock()
        run("ip", "link", "add", "bridge0", "up", "type", "bridge")
        run("ip", "address", "add", "10.77.0.1/16", "dev", "bridge0")
        self.publish([])

    def add_host(self) -> Host:
        with self._lock:
            number = next(self._numbers)
            host = Host(f"host{number}", f"10.77.{number // 250}.{number % 250 + 1}")
            run("ip", "netns", "add", host.name)
        peer = ("peer", "name", "eth0", "netns", host.name)
        run("ip", "link", "add", host.name, "up", "master", "bridge0", "type", "veth", *peer)
        run("ip", "-netns", host.name, "address", "add", f"{host.address}/16", "dev", "eth0")
        for link in ("lo", "eth0"):
            run("ip", "-netns", host.name, "link", "set", link, "up")
        return host

    def publish(self, names: list[tuple[str, str]]) -> None:
        """Replaces the pairs of address and name that all containers see."""
        text = "".join(f"{address} {name}\n" for address, name in names)
        assert len(text) < HOSTS_BYTES - 100
        with self._hosts_file.open("r+b", buffering=0) as file:
            file.write(f"127.0.0.1 localhost\n{text}".ljust(HOSTS_BYTES, "\n").encode())

    def flags(self, host: Host) -> list[str]:
        """Returns the flags of `podman run` that put a container on `host`."""
        hosts = f"--volume={self._hosts_file}:/etc/hosts:ro"
        return [f"--network=ns:/run/netns/{host.name}", "--no-hosts", "--dns=none", hosts]
