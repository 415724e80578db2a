"""The objects that the chart renders for unusual values. No cluster is started."""

import json
import os
import re
import shutil
from pathlib import Path

import pytest
from control_plane import Object
from release import hooks_of, objects_of

from commands import REPOSITORY, Finished, attempt, output_of, run

CHART = REPOSITORY / "deploy/chart"


def render(chart: Path, values: Object, directory: Path) -> Finished:
    (directory / "values.json").write_text(json.dumps({"open": True} | values))
    flags = ("--kube-version=1.34.0", f"--values={directory}/values.json")
    return attempt("helm", "template", "my-catena", chart, *flags)


def test_a_cluster_is_open_only_if_a_value_says_so(tmp_path: Path) -> None:
    assert "open=true" in render(CHART, {"open": False}, tmp_path).stderr
    assert output_of(render(CHART, {}, tmp_path)).count('auth = "off"') == 2
    for is_open in (False, True):
        values = {"open": is_open, "tls": {"certManager": {"enabled": True}}}
        assert output_of(render(CHART, values, tmp_path)).count('auth = "enforce"') == 2


def test_two_aliases_in_one_release_are_separate_clusters(tmp_path: Path) -> None:
    shutil.copytree(CHART, tmp_path / "shop/charts/catena")
    uses = [{"name": "catena", "version": "*", "alias": name} for name in ("orders", "userData")]
    parent = {"apiVersion": "v2", "name": "shop", "version": "1.0.0", "dependencies": uses}
    (tmp_path / "shop/Chart.yaml").write_text(json.dumps(parent))
    values = {name: {"open": True} for name in ("orders", "userData")}
    text = output_of(render(tmp_path / "shop", values, tmp_path))
    names = re.findall(r"^kind: StatefulSet\nmetadata:\n  name: (.*)", text, re.MULTILINE)
    assert sorted(names) == [
        f"my-catena-{alias}-{role}"
        for alias in ("orders", "user-data")
        for role in ("master", "node")
    ]
    for pattern in ("cluster_id = .*", "app.kubernetes.io/name: [a-zA-Z]+$"):
        assert len(set(re.findall(pattern, text, re.MULTILINE))) == 2


def test_a_config_may_be_null_and_a_volume_may_have_no_class(tmp_path: Path) -> None:
    role = {"config": None, "storage": {"className": "-"}}
    text = output_of(render(CHART, {"masters": role, "nodes": role}, tmp_path))
    assert text.count('storageClassName: ""') == 2


def test_a_pod_waits_for_its_permit_within_its_grace_period_unless_that_is_off(
    tmp_path: Path,
) -> None:
    secured = {"stopWaitSeconds": 100, "tls": {"secret": "certs"}, "clusterId": "1" * 32}
    text = output_of(render(CHART, secured, tmp_path))
    for role in ("master", "node"):
        own_id = f"${{CATENA_{role.upper()}_ID}}"
        assert f"timeout 100 catena may-stop {role}/{own_id} --wait" in text
        assert f"--key-file /etc/catena-tls/{role}-{own_id}.key" in text
    assert text.count("terminationGracePeriodSeconds: 160") == 2
    assert "may-stop" not in output_of(render(CHART, {"stopWaitSeconds": 0}, tmp_path))


@pytest.mark.parametrize(
    ("values", "key"),
    [
        ({"image": {"pullSecrets": ["registry"]}}, "/image/pullSecrets/0"),
        ({"podAnnotations": {"scrape": True}}, "/podAnnotations/scrape"),
    ],
)
def test_a_value_that_kubernetes_would_refuse_is_named(
    values: Object, key: str, tmp_path: Path
) -> None:
    assert key in render(CHART, values, tmp_path).stderr


def find(kind: str, values: Object, directory: Path) -> list[Object]:
    items = objects_of(output_of(render(CHART, values, directory)))
    return [item for item in items if item["kind"] == kind]


def test_only_a_standby_has_a_follower(tmp_path: Path) -> None:
    assert len(find("Deployment", {}, tmp_path)) == 1
    bucket = [{"secretRef": {"name": "bucket"}}]
    values: Object = {
        "standby": {"store": "s3://acme/catena", "args": ["--max-lag=5m"]},
        "cli": {"enabled": False},
        "tls": {"certManager": {"enabled": True}},
        "envFrom": bucket,
    }
    (deployment,) = find("Deployment", values, tmp_path)
    pod = deployment["spec"]["template"]["spec"]
    (follower,) = pod["containers"]
    assert " ".join(follower["command"][1:]) == (
        "standby follow s3://acme/catena --stay --max-lag=5m"
    )
    assert follower["envFrom"] == bucket
    assert {"name": "CATENA_KEY_FILE", "value": "/etc/catena-tls/admin-root.key"} in follower["env"]
    assert pod["restartPolicy"] == "Always"
    assert "terminationGracePeriodSeconds" not in pod


def first_hook(values: Object, directory: Path) -> Object:
    jobs = find("Job", values, directory)
    (job,) = (job for job in jobs if job["metadata"]["name"].endswith("-pre-resize"))
    assert "pre-upgrade" in hooks_of(job)
    return dict(job["spec"]["template"]["spec"])


def secured(mode: str) -> Object:
    return {"tls": {"certManager": {"enabled": True}, "mode": mode, "auth": "off"}}


@pytest.mark.parametrize(
    ("old", "new", "resizes_with"),
    [
        (None, secured("require"), None),
        (None, {"alwaysResize": True}, None),
        ({}, {"nodes": {"count": 10}, "masters": {"count": 5}}, None),
        ({}, secured("accept"), None),
        ({"nodes": {"count": 10}}, {}, "plaintext"),
        ({"masters": {"count": 5}}, secured("accept"), "plaintext"),
        ({"nodes": {"count": 4}} | secured("dial"), secured("require"), "/etc/catena-tls/ca.pem"),
    ],
)
def test_the_first_hook_contacts_only_a_cluster_that_shrinks_and_in_its_old_mode(
    old: Object | None, new: Object, resizes_with: str | None, tmp_path: Path
) -> None:
    for config in find("ConfigMap", old, tmp_path) if old is not None else []:
        for name, text in config["data"].items():
            (tmp_path / name).write_text(text)
    for name, script in {
        "catena": "echo ${CATENA_CA_FILE:-plaintext} $*",
        "getent": "false",
    }.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}")
        (tmp_path / name).chmod(0o755)
    (container,) = first_hook(new, tmp_path)["containers"]
    variables = [f"{variable['name']}={variable['value']}" for variable in container["env"]]
    printed = run(
        "env", f"PATH={tmp_path}:{os.defpath}", *variables, *container["command"], cwd=tmp_path
    )
    resize = f"{resizes_with} resize --yes --timeout=30s --masters=3 --nodes=3"
    assert printed.strip() == (resize if resizes_with else "no master or node is removed")


def test_the_first_hook_needs_no_other_object_of_a_first_sync(tmp_path: Path) -> None:
    values = secured("require") | {
        "env": [{"name": "KEY", "valueFrom": {"secretKeyRef": {"name": "bucket", "key": "key"}}}],
        "envFrom": [{"secretRef": {"name": "bucket"}}],
        "extraVolumes": [{"name": "extra", "persistentVolumeClaim": {"claimName": "extra"}}],
        "extraVolumeMounts": [{"name": "extra", "mountPath": "/extra"}],
    }
    spec = first_hook(values, tmp_path)
    (container,), (config, tls) = spec["containers"], spec["volumes"]
    assert "serviceAccountName" not in spec
    assert [mount["name"] for mount in container["volumeMounts"]] == ["config", "tls"]
    assert config["configMap"]["optional"] and tls["projected"]["sources"][0]["secret"]["optional"]
    assert container["envFrom"][0]["secretRef"]["optional"]
    assert container["env"][-1]["valueFrom"]["secretKeyRef"]["optional"]


def test_only_the_budget_of_several_pods_holds_up_a_drain(tmp_path: Path) -> None:
    assert "emptyDir" not in output_of(render(CHART, {}, tmp_path))
    (budget,) = find("PodDisruptionBudget", {"masters": {"count": 1}}, tmp_path)
    assert budget["spec"]["unhealthyPodEvictionPolicy"] == "IfHealthyBudget"
    strict = output_of(render(CHART, {"cli": {"emptyDir": True}}, tmp_path))
    assert "emptyDir" in strict and "readOnlyRootFilesystem: false" not in strict


@pytest.mark.parametrize("version", ["0.5", "0.6"])
def test_the_values_of_a_released_chart_suffice(version: str, tmp_path: Path) -> None:
    """With `--reuse-values`, they even replace the new defaults."""
    chart = shutil.copytree(CHART, tmp_path / "chart")
    released = REPOSITORY / "tests/compat/fixtures" / version / "chart-values.yaml"
    shutil.copy(released, chart / "values.yaml")
    assert objects_of(output_of(render(chart, {"alwaysResize": True}, tmp_path)))
