"""A Helm release named `catena`, operated with helm and kubectl."""

from pathlib import Path

from cluster import Cli
from control_plane import ControlPlane, Object
from pods import PodRunner

from commands import Finished, attempt, output_of, run, wait_until


class Release:
    def __init__(self, plane: ControlPlane, runner: PodRunner, chart: Path) -> None:
        self.plane, self.runner, self.chart = plane, runner, chart
        self.namespace = runner.namespace

    def helm(self, *words: str) -> Finished:
        return attempt("helm", f"--namespace={self.namespace}", *words)

    def kubectl(self, *words: str | Path) -> str:
        return run("kubectl", f"--namespace={self.namespace}", *words)

    def apply(self, *values: str, wait: bool = True) -> None:
        """Installs or upgrades the release. Values of earlier calls are kept."""
        flags = ["--install", "--reset-then-reuse-values", *(f"--set={value}" for value in values)]
        flags += ["--wait"] if wait else []
        output_of(self.helm("upgrade", "catena", str(self.chart), *flags))

    def pods(self, component: str) -> dict[str, Object]:
        query = f"labelSelector=app.kubernetes.io/component={component}"
        pods = self.plane.items(f"{self.runner.path}/pods?{query}")
        return {pod["metadata"]["name"]: pod["metadata"] for pod in pods}

    def servers(self) -> set[str]:
        """Returns the unique IDs of the pods of masters and nodes. A restart changes one."""
        return {pod["uid"] for role in ("master", "node") for pod in self.pods(role).values()}

    def cli(self) -> Cli:
        wait_until("there is one pod with the CLI", lambda: len(self.pods("cli")) == 1)
        cli = Cli(*self.pods("cli"))
        wait_until("the CLI runs", lambda: cli.succeeds("version"))
        return cli
