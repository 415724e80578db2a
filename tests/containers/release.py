"""A Helm release named `catena`, operated with helm and kubectl."""

import json
import subprocess
from pathlib import Path

from cluster import Cli
from control_plane import ControlPlane, Object
from pods import PodRunner

from commands import Finished, attempt, output_of, run, wait_until

SYNC_PHASES = ("pre-upgrade", "", "post-upgrade")


def objects_of(text: str) -> list[Object]:
    """Parses the output of `helm template`."""
    words = ["kubectl", "patch", "--local", "--filename=-", "--type=merge", "--patch={}"]
    words.append("--output=jsonpath={@}{'\\n'}")
    parsed = subprocess.run(words, input=text, capture_output=True, text=True)
    return [json.loads(line) for line in output_of(parsed).splitlines()]


def hooks_of(item: Object) -> str:
    return str((item["metadata"].get("annotations") or {}).get("helm.sh/hook", ""))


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

    def sync(self, *values: str, phases: tuple[str, ...] = SYNC_PHASES) -> None:
        """Applies exactly these values in the way of Argo CD.

        It renders without an API server, and runs the hooks of an upgrade even the first time.
        """
        flags = (f"--set={value}" for value in values)
        items = objects_of(output_of(self.helm("template", "catena", str(self.chart), *flags)))
        for phase in phases:
            chosen = [item for item in items if phase in hooks_of(item).split(",")]
            text = "".join(map(json.dumps, chosen))
            subprocess.run(["kubectl", "apply", "--filename=-"], input=text, text=True, check=True)
            for item in chosen:
                name = f"{item['kind']}/{item['metadata']['name']}"
                if item["kind"] == "Job":
                    self.kubectl("wait", "--for=condition=Complete", "--timeout=120s", name)
                    self.kubectl("delete", name)
                elif item["kind"] in ("StatefulSet", "Deployment"):
                    self.kubectl("rollout", "status", "--timeout=300s", name)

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
