"""The objects that the chart renders for unusual values. No cluster is started."""

import json
import re
import shutil
from pathlib import Path

import pytest
from control_plane import Object

from commands import REPOSITORY, Finished, attempt, output_of

CHART = REPOSITORY / "deploy/chart"


def render(chart: Path, values: Object, directory: Path) -> Finished:
    (directory / "values.json").write_text(json.dumps(values))
    flags = ("--kube-version=1.34.0", f"--values={directory}/values.json")
    return attempt("helm", "template", "my-catena", chart, *flags)


def test_two_aliases_in_one_release_are_separate_clusters(tmp_path: Path) -> None:
    shutil.copytree(CHART, tmp_path / "shop/charts/catena")
    uses = [{"name": "catena", "version": "*", "alias": name} for name in ("orders", "userData")]
    parent = {"apiVersion": "v2", "name": "shop", "version": "1.0.0", "dependencies": uses}
    (tmp_path / "shop/Chart.yaml").write_text(json.dumps(parent))
    text = output_of(render(tmp_path / "shop", {}, tmp_path))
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
