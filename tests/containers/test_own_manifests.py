"""StatefulSets as a user writes them: ordinals start at 0, and pods start in order."""

import json
import re
from pathlib import Path

import pytest
from control_plane import Object
from release import Release, objects_of

from commands import output_of, wait_until


def with_defaults(stateful_set: Object, namespace: str) -> None:
    """Removes the fields by which the chart avoids Kubernetes' defaults."""
    spec = stateful_set["spec"]
    del spec["ordinals"], spec["podManagementPolicy"], spec["minReadySeconds"]
    (container,) = spec["template"]["spec"]["containers"]
    container.pop("lifecycle", None)
    host = f"$(CATENA_POD_NAME).{spec['serviceName']}.{namespace}.svc.cluster.local"
    container["env"] = [
        {"name": "CATENA_POD_NAME", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}},
        {"name": "CATENA_ADVERTISE", "value": f"{host}:{container['ports'][0]['containerPort']}"},
    ]


@pytest.mark.long
def test_default_stateful_sets_start_and_return_after_an_outage(
    release: Release, tmp_path: Path
) -> None:
    flags = ("--no-hooks", "--set=open=true")
    text = output_of(release.helm("template", "catena", str(release.chart), *flags))
    text = re.sub(r"(master|node)-(\d)\.", lambda name: f"{name[1]}-{int(name[2]) - 1}.", text)
    for item in objects_of(text):
        if item["kind"] == "StatefulSet":
            with_defaults(item, release.namespace)
        (tmp_path / "item.json").write_text(json.dumps(item))
        release.kubectl("create", "--filename", tmp_path / "item.json")
    cli = release.cli()
    cli.wait_healthy()
    nodes = [(node["id"], node["addr"].split(".")[0]) for node in cli.records("node list")]
    assert nodes == [(1, "catena-node-0"), (2, "catena-node-1"), (3, "catena-node-2")]
    cli.run("put greeting hello")

    before = release.servers()
    release.kubectl("delete", "pods", "--selector=app.kubernetes.io/component in (master, node)")
    wait_until("all pods are new", lambda: len(release.servers() - before) == 6)
    cli.wait_healthy()
    assert cli.run("get greeting").strip() == "hello"
    assert not release.runner.exits
