"""The chart without TLS: install, repair, scale and upgrade."""

import pytest
from release import Release

from commands import output_of, wait_until

# An open cluster, with shorter pauses in a rolling restart.
QUICK = ("open=true", "nodes.stopDelaySeconds=1", "nodes.minReadySeconds=1", "stopWaitSeconds=10")


def report_unready_nodes(release: Release, unready: set[int]) -> None:
    """Overrides the readiness of three nodes, and waits until their budget has counted them."""
    for number in (1, 2, 3):
        status = {"conditions": [{"type": "Ready", "status": str(number not in unready)}]}
        path = f"{release.runner.path}/pods/catena-node-{number}/status"
        release.plane.request("PATCH", path, {"status": status})
    counted = f"--for=jsonpath={{.status.currentHealthy}}={3 - len(unready)}"
    release.kubectl("wait", counted, "poddisruptionbudget/catena-node")


def test_an_open_install_serves_and_replaces_lost_volumes(release: Release) -> None:
    release.apply("open=true")
    cli = release.cli()
    cli.wait_healthy()
    cli.run(f"put greeting hello --endpoints catena.{release.namespace}.svc:7401")
    nodes = cli.records("node list")
    assert [node["addr"].split(".")[0] for node in nodes] == list(release.pods("node"))
    assert [node["id"] for node in nodes] == [1, 2, 3]
    assert sorted(node["zone"] for node in nodes) == ["a", "b", "c"]

    def evict(pod: str, query: str = "") -> int:
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
        path = f"{release.runner.path}/pods/{pod}/eviction{query}"
        return release.plane.request("POST", path, eviction)[0]

    # A drain refuses a pod with an emptyDir before it evicts anything.
    machines = "--selector=kubernetes.io/hostname"
    release.kubectl("drain", machines, "--dry-run=client")

    # An unready pod may go, unless a second one is unready too.
    for unready, status in [({2}, 201), ({2, 3}, 429), (set(), 201)]:
        report_unready_nodes(release, unready)
        assert evict("catena-node-2", "?dryRun=All") == status

    before = release.servers()
    with cli.load():
        release.kubectl("delete", "--wait=false", "pvc", "data-catena-master-1")
        release.kubectl("delete", "--wait=false", "pvc", "data-catena-node-1")
        wait_until("the budget allows an eviction", lambda: evict("catena-node-1") == 201)
        assert evict("catena-node-2") == 429
        release.kubectl("delete", "pod", "catena-master-1")
        wait_until("both pods are new", lambda: len(release.servers() - before) == 2)
        wait_until("the master is replaced", lambda: "replace-master" in cli.run("events"))
        cli.wait_healthy()
    assert cli.run("get greeting").strip() == "hello"
    assert not release.runner.exits


def test_an_upgrade_beside_an_unready_pod_is_refused_unless_the_rollout_is_manual(
    release: Release,
) -> None:
    release.apply(*QUICK, "masters.count=1")
    release.cli().wait_healthy(masters=1)
    release.kubectl("cordon", "--selector=kubernetes.io/hostname")
    try:
        release.kubectl("delete", "pod", "catena-node-1")
        wait_until("a new pod waits for a machine", lambda: len(release.pods("node")) == 3)
        # Only the hooks may still be placed.
        tolerant = "cli.tolerations[0].operator=Exists"
        before = release.servers()
        change = f"--set=nodes.config.log=debug,{tolerant}"
        upgrade = ("upgrade", "catena", str(release.chart), "--reset-then-reuse-values", change)
        assert "all-pods-ready" in release.helm(*upgrade).stderr
        release.apply("nodes.config.log=debug", "manualRollout=true", wait=False)
        strategy = "--output=jsonpath={.spec.updateStrategy.type}"
        assert release.kubectl("get", "statefulset/catena-node", strategy) == "OnDelete"
        assert release.servers() == before
    finally:
        release.kubectl("uncordon", "--selector=kubernetes.io/hostname")


@pytest.mark.long
def test_the_number_of_copies_follows_its_value(release: Release) -> None:
    release.apply(*QUICK, "masters.count=1", "nodes.count=1", "masters.config.replicas=1")
    wait_until("a put succeeds", lambda: release.cli().succeeds("put greeting hello"))
    for count in (3, 2):
        release.apply(f"nodes.count={count}", f"masters.config.replicas={count}")
        cli = release.cli()
        cli.wait_healthy(masters=1, nodes=count)
        assert [chain["copies"] for chain in cli.records("chain list")] == [count]
        assert cli.run("get greeting").strip() == "hello"


@pytest.mark.long
def test_scaling_and_a_rolling_upgrade_lose_no_request(release: Release) -> None:
    release.apply(*QUICK, "masters.config.shards=4")
    cli = release.cli()
    cli.wait_healthy()
    first = release.servers()
    with cli.load():
        release.apply("nodes.count=5", "masters.count=5")
        cli.wait_healthy(masters=5, nodes=5)
        assert first < release.servers(), "scaling restarts no pod"
        # The controller would wait for a minute before it moves anything.
        cli.run("chain move 1 1 4")
        cli.run("chain move 1 2 5")

        release.apply("nodes.count=3", "masters.count=3")
        cli.wait_healthy()
        wait_until("the surplus pods are gone", lambda: release.servers() == first)

        # Masters 4 and 5 return on their old claims.
        exits = release.runner.exits.copy()
        release.apply("nodes.config.log=debug", "masters.config.log=debug", "masters.count=5")
        assert not first & release.servers(), "a new config restarts every pod"
        assert len(cli.records("master list")) == 5
        cli.wait_healthy(masters=5)
        # A master that had not noticed its removal restarts once.
        assert set((release.runner.exits - exits).values()) <= {1}
    events = cli.records("events")
    permitted = {event["subject"] for event in events if event["action"] == "permit-stop"}
    assert {"node 1", "master 1"} <= permitted, "each pod asks before it stops"
    # A removed master exits, shortly before its pod is stopped.
    assert set(release.runner.exits) <= {"catena-master-4", "catena-master-5"}


@pytest.mark.long
def test_a_cluster_survives_a_rollback_an_outage_and_a_reinstall(release: Release) -> None:
    release.apply(*QUICK)
    cli = release.cli()
    cli.wait_healthy()
    cli.run("put greeting hello")
    with cli.load():
        release.apply("nodes.count=6")
        for old in (1, 2, 3):
            cli.run(f"chain move 1 {old} {old + 3}")
        output_of(release.helm("rollback", "catena", "1", "--wait"))
        cli.wait_healthy()
        # On their old volumes.
        release.apply("nodes.count=4")
        cli.wait_healthy(nodes=4)

    for values, message in [
        ("nodes.count=2", "less than masters.config.replicas"),
        (f"clusterId={'1' * 32}", "cannot change"),
        ("nodes.cuont=5", "cuont"),
    ]:
        upgrade = (
            "upgrade",
            "catena",
            str(release.chart),
            "--reset-then-reuse-values",
            f"--set={values}",
        )
        assert message in release.helm(*upgrade).stderr
    cli.wait_healthy(nodes=4)

    # Every process returns at another address, and none is ready without the others.
    output_of(release.helm("uninstall", "catena", "--wait"))
    wait_until("all pods are gone", lambda: not release.servers())
    release.apply("open=true", "nodes.count=4")
    cli = release.cli()
    cli.wait_healthy(nodes=4)
    assert cli.run("get greeting").strip() == "hello"
    assert not release.runner.exits


@pytest.mark.long
def test_one_master_and_one_node_restart_grow_and_shrink(release: Release) -> None:
    release.apply(*QUICK, "masters.count=1", "nodes.count=1", "masters.config.replicas=1")
    cli = release.cli()
    wait_until("a put succeeds", lambda: cli.succeeds("put greeting hello"))
    for role in ("master", "node"):
        release.kubectl("rollout", "restart", f"statefulset/catena-{role}")
        release.kubectl("rollout", "status", f"statefulset/catena-{role}")
    for count in (3, 1, 3):
        release.apply(f"masters.count={count}", f"nodes.count={count}")
        cli = release.cli()
        cli.wait_healthy(masters=count, nodes=count)
        assert cli.run("get greeting").strip() == "hello"


@pytest.mark.long
def test_a_surplus_master_stays_out_in_a_pod_from_before_the_scale_down(release: Release) -> None:
    small = (*QUICK, "nodes.count=1", "masters.config.replicas=1")
    release.sync(*small)
    cli = release.cli()
    cli.wait_healthy(nodes=1)
    release.sync(*small, "masters.count=1", phases=("pre-upgrade",))
    release.kubectl("delete", "pod", "catena-master-2")
    exits = release.runner.exits["catena-master-2"]

    def has_stayed_out() -> bool:
        assert len(cli.records("master list")) == 1
        return release.runner.exits["catena-master-2"] >= exits + 2

    wait_until("the new pod has tried twice", has_stayed_out)
    release.sync(*small, "masters.count=1")
    release.cli().wait_healthy(masters=1, nodes=1)
    wait_until("the surplus pods are gone", lambda: len(release.pods("master")) == 1)
    release.sync(*small)
    release.cli().wait_healthy(nodes=1)
