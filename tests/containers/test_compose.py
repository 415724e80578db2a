"""The services of `compose.yaml`, as Compose parses them, in containers of podman."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from cluster import Cli
from engine import Network, execute

from commands import REPOSITORY, attempt, run, wait_until

SERVERS = [f"{role}{number}" for role in ("master", "node") for number in (1, 2, 3)]


class Project:
    """A host of the compose file only holds a name and an address, so it is a namespace here."""

    def __init__(self, network: Network, image: str, file: Path) -> None:
        config = ("--file", file, "--profile=tools", "config")
        self.services: dict[str, Any] = json.loads(run("docker-compose", *config, "--format=json"))[
            "services"
        ]
        self.hosts = {name: network.add_host() for name in ("host1", "host2", "host3", "other")}
        self._network = network
        network.publish([(host.address, name) for name, host in self.hosts.items()])
        run("podman", "tag", image, self.services["init"]["image"])

    def run(self, name: str, *flags: str, command: list[str] | None = None) -> None:
        service = self.services[name]
        host = service.get("network_mode", "").removeprefix("service:")
        words = [*flags, *self._network.flags(self.hosts.get(host, self.hosts["other"]))]
        words += [f"--read-only={service['read_only']}", "--read-only-tmpfs=false"]
        words += [f"--cap-drop={name}" for name in service["cap_drop"]]
        words += [f"--security-opt={option}" for option in service["security_opt"]]
        words += [f"--env={key}={value}" for key, value in service.get("environment", {}).items()]
        if test := service.get("healthcheck", {}).get("test"):
            words.append(f"--health-cmd={json.dumps(test[1:])}")
        for volume in service["volumes"]:
            source = volume["source"]
            # This release of podman has no subpaths.
            if subpath := volume.get("volume", {}).get("subpath"):
                root = run("podman", "volume", "inspect", "--format={{.Mountpoint}}", source)
                source = f"{root.strip()}/{subpath}"
            mode = "ro" if volume.get("read_only") else "rw"
            words.append(f"--volume={source}:{volume['target']}:{mode}")
        command = command or service.get("command") or []
        run("podman", "run", f"--name={name}", *words, service["image"], *command)


@pytest.fixture
def project(network: Network, image: str) -> Iterator[Project]:
    yield Project(network, image, REPOSITORY / "compose.yaml")
    for name in SERVERS:
        checks = attempt("podman", "inspect", "--format={{.State.Health}}", name).stdout
        print(f"--- {name}", checks, attempt("podman", "logs", "--tail=30", name).stderr, sep="\n")
    run("podman", "rm", "--all", "--force", "--time=0")
    run("podman", "volume", "rm", "--all")


def is_healthy(container: str) -> bool:
    return attempt("podman", "healthcheck", "run", container).returncode == 0


def test_three_hosts_serve_through_a_kill_and_replaced_volumes(project: Project) -> None:
    project.run("init", "--rm")
    project.run("master1", "--detach")
    is_live = ("catena", "health", "--live", "127.0.0.1:7502")
    wait_until("master 1 runs", lambda: execute("master1", *is_live).returncode == 0)
    assert not is_healthy("master1"), "it has no quorum"
    for name in SERVERS[1:]:
        project.run(name, "--detach")
    wait_until("all health checks pass", lambda: all(map(is_healthy, SERVERS)))
    assert execute("node1", "find", "/etc/catena", "/srv", "-name", "ca.key").stdout == ""
    project.run("cli", "--detach", "--entrypoint=sleep", command=["infinity"])
    cli = Cli("cli")
    cli.wait_healthy()
    cli.run("put greeting hello")

    with cli.load():
        project.hosts["host1"].set_link("down")
        run("podman", "kill", "master1", "node1")
        # A request that waits for its whole timeout reports that in seconds.
        wait_until(
            "admin commands do not wait for the dead host",
            lambda: cli.records("node show 1")[0]["why"].endswith("ms"),
        )
        project.hosts["host1"].set_link("up")
        run("podman", "start", "master1", "node1")
        cli.wait_healthy()

        run("podman", "rm", "--force", "--time=0", "master2", "node2")
        run("podman", "volume", "rm", "master2", "node2")
        for name in ("master2", "node2"):
            project.run(name, "--detach")
        wait_until("master 2 votes again", lambda: is_healthy("master2"))
        cli.wait_healthy()
    assert cli.run("get greeting").strip() == "hello"

    restore = "backup restore /var/backups/catena --to-file all.jsonl"
    wait_until("the backup can be restored", lambda: cli.succeeds(restore))
    assert execute("cli", "grep", "greeting", "all.jsonl").returncode == 0
    cli.run("may-stop node/3 --wait --wait-timeout 60s")
    run("podman", "stop", "--time=60", "node3")
    assert run("podman", "inspect", "--format={{.State.ExitCode}}", "node3").strip() == "0"
