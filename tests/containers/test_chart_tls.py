"""The chart with TLS, the listeners, a backup and monitoring."""

import base64
import re
import socket
import ssl
import uuid
from pathlib import Path

import pytest
from control_plane import Object
from engine import execute
from release import Release

from commands import run, wait_until

CLAIM = {
    "metadata": {"name": "backup"},
    "spec": {"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "1Gi"}}},
}


def connect(release: Release, service: str, ca: Path) -> ssl.SSLSocket:
    """Connects to the port of an endpoint of `service`, and verifies the Service's name."""
    path = f"/apis/discovery.k8s.io/v1/namespaces/{release.namespace}/endpointslices"
    (group,) = release.plane.items(f"{path}?labelSelector=kubernetes.io/service-name={service}")
    address = (group["endpoints"][0]["addresses"][0], group["ports"][0]["port"])
    return ssl.create_default_context(cafile=ca).wrap_socket(
        socket.create_connection(address, 30), server_hostname=f"{service}.{release.namespace}.svc"
    )


def test_a_secret_secures_the_listeners_and_is_renewed_in_place(
    release: Release, sandbox: Path, tmp_path: Path
) -> None:
    cluster_id, domain = uuid.uuid4(), f"{release.namespace}.svc"

    def cert(line: str) -> None:
        run(sandbox / "catena", "cert", *line.split(), cwd=tmp_path)

    def store() -> None:
        create = ("create", "secret", "generic", "catena-tls", f"--from-file={tmp_path}/certs")
        (tmp_path / "secret.json").write_text(
            release.kubectl(*create, "--dry-run=client", "-ojson")
        )
        release.kubectl("apply", "--filename", tmp_path / "secret.json")

    cert(f"ca --cluster-id {cluster_id}")
    cert(f"master 1 2 3 --host *.catena-master.{domain}.cluster.local")
    cert(f"node 1 2 3 --host *.catena-node.{domain}.cluster.local,*.{domain}")
    cert("admin root")
    store()
    release.plane.create(f"{release.runner.path}/persistentvolumeclaims", CLAIM)
    listeners = ("redis.enabled=true", "etcd.enabled=true")
    release.apply(
        f"clusterId={cluster_id}", "tls.secret=catena-tls", "backup.claim=backup", *listeners
    )
    cli = release.cli()
    cli.wait_healthy()
    # Although this Secret has all keys, even the CA's.
    names = execute("catena-node-1", "ls", "/etc/catena-tls").stdout.split()
    assert [name for name in names if not name.startswith("node-")] == ["ca.pem"]

    token = cli.run("user add shop --role admin").strip()
    with connect(release, "catena-redis", tmp_path / "certs/ca.pem") as redis:
        redis.sendall(f"PING\r\nAUTH {token}\r\nSET greeting hello\r\n".encode())
        replies = redis.makefile()
        assert [replies.readline().split()[0] for _ in range(3)] == ["-NOAUTH", "+OK", "+OK"]
    with connect(release, "catena-etcd", tmp_path / "certs/ca.pem") as etcd:
        etcd.sendall(b"GET /health HTTP/1.1\r\nHost: catena\r\n\r\n")
        assert b" 200 " in etcd.recv(4096)
    wait_until("the backup exists", lambda: cli.succeeds("backup verify /var/backups/catena"))

    def served() -> bytes | None:
        with connect(release, "catena-redis", tmp_path / "certs/ca.pem") as connection:
            return connection.getpeercert(binary_form=True)

    cert("node 1 2 3 --force")
    store()
    files = [tmp_path / f"certs/node-{number}.pem" for number in (1, 2, 3)]
    renewed = [ssl.PEM_cert_to_DER_cert(file.read_text()) for file in files]
    wait_until("a node serves its new certificate", lambda: served() in renewed)
    assert not release.runner.exits


@pytest.mark.long
def test_without_an_api_server_one_set_of_values_installs_shrinks_and_migrates(
    release: Release, sandbox: Path, tmp_path: Path
) -> None:
    cluster_id, domain = uuid.uuid4(), f"{release.namespace}.svc.cluster.local"
    values = [f"clusterId={cluster_id}", "masters.count=1", "masters.config.replicas=1"]
    values += ["masters.config.shards=4", "nodes.stopDelaySeconds=1", "nodes.minReadySeconds=0"]
    release.sync(*values, "nodes.count=2", "open=true")
    cli = release.cli()
    cli.wait_healthy(masters=1, nodes=2)
    # One key in each shard, of which node 2 has the only copy of two.
    for key in "159d":
        cli.run(f"put {key} hello")

    servers = [f"{role} 1 --host *.catena-{role}.{domain}" for role in ("master", "node")]
    for line in (f"ca --cluster-id {cluster_id}", *servers, "admin root"):
        run(sandbox / "catena", "cert", *line.split(), cwd=tmp_path)
    release.kubectl("create", "secret", "generic", "catena-tls", f"--from-file={tmp_path}/certs")
    values += ["nodes.count=1", "tls.secret=catena-tls"]
    for mode, auth in [("accept", "off"), ("dial", "off"), ("require", "enforce")]:
        release.sync(*values, f"tls.mode={mode}", f"tls.auth={auth}")
        cli = release.cli()
        cli.wait_healthy(masters=1, nodes=1)
        assert [cli.run(f"get {key}").strip() for key in "159d"] == ["hello"] * 4


def issue(release: Release, spec: Object, directory: Path) -> None:
    """Creates the Secret of a Certificate with OpenSSL, as cert-manager's CA issuer would."""
    name, is_ca = spec["secretName"], spec.get("isCA", False)
    if (directory / f"{name}.crt").exists():
        return
    words = ["-keyout", f"{name}.key", "-out", f"{name}.crt", "-subj", f"/CN={spec['commonName']}"]
    if not is_ca:
        names = [f"URI:{uri}" for uri in spec["uris"]]
        names += [f"DNS:{host}" for host in spec.get("dnsNames", [])]
        usages = [usage.replace(" a", "A") for usage in spec["usages"] if usage.endswith("auth")]
        words += ["-CA", "catena-ca.crt", "-CAkey", "catena-ca.key"]
        words += ["-addext", "basicConstraints=critical,CA:FALSE"]
        words += ["-addext", f"subjectAltName={','.join(names)}"]
        words += ["-addext", f"extendedKeyUsage={','.join(usages)}"]
    key = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes")
    run("openssl", "req", "-x509", "-days", "90", *key, *words, cwd=directory)
    files = {"ca.crt": "catena-ca.crt", "tls.crt": f"{name}.crt", "tls.key": f"{name}.key"}
    data = {k: base64.b64encode((directory / v).read_bytes()).decode() for k, v in files.items()}
    secret = {"metadata": {"name": name}, "data": data}
    release.plane.create(f"{release.runner.path}/secrets", secret)


@pytest.mark.long
def test_the_objects_for_cert_manager_and_prometheus_fit_the_cluster(
    release: Release, tmp_path: Path
) -> None:
    for kind in ("Issuer", "Certificate"):
        release.plane.add_kind("cert-manager.io", kind)
    for kind in ("PodMonitor", "PrometheusRule"):
        release.plane.add_kind("monitoring.coreos.com", kind)

    def specs(group: str, plural: str) -> list[Object]:
        path = f"/apis/{group}/v1/namespaces/{release.namespace}/{plural}"
        return [item["spec"] for item in release.plane.items(path)]

    def issue_all() -> None:
        certificates = specs("cert-manager.io", "certificates")
        for spec in sorted(certificates, key=lambda spec: "isCA" not in spec):
            issue(release, spec, tmp_path)

    monitoring = (f"monitoring.{name}=true" for name in ("podMonitors", "rules", "dashboard"))
    release.apply("tls.certManager.enabled=true", *monitoring, wait=False)
    issue_all()
    cli = release.cli()
    cli.wait_healthy()
    first = release.servers()
    release.apply("nodes.count=4", wait=False)
    issue_all()
    cli.wait_healthy(nodes=4)
    assert first < release.servers(), "scaling restarts no pod"

    (rules,) = specs("monitoring.coreos.com", "prometheusrules")
    assert rules["groups"][0]["rules"][0]["alert"] == "CatenaProcessDown"
    token = cli.run("user add prometheus --role monitor").strip()
    tls = ssl.create_default_context(cafile=tmp_path / "catena-ca.crt")
    monitors = specs("monitoring.coreos.com", "podmonitors")
    for role, monitor in zip(("master", "node"), monitors, strict=True):
        target = monitor["podMetricsEndpoints"][0]["relabelings"][-1]["replacement"]
        host, port = target.replace("${1}", f"catena-{role}-1").split(":")
        address = execute(cli.container, "getent", "hosts", host).stdout.split()[0]
        plain = socket.create_connection((address, int(port)), 30)
        with tls.wrap_socket(plain, server_hostname=host) as scrape:
            scrape.sendall(
                f"GET /metrics HTTP/1.0\r\nAuthorization: Bearer {token}\r\n\r\n".encode()
            )
            assert re.search("^catena_build_info", scrape.makefile().read(), re.MULTILINE)
