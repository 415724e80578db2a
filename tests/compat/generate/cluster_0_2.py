#!/usr/bin/env python3
"""Writes the fixture of a complete cluster of 0.2: three masters, and two nodes with both shards.

Usage: cluster_0_2.py CATENA_BINARY OUTPUT_DIRECTORY   (see ../fixtures/README.md)
"""

import sys
import time
from contextlib import closing
from pathlib import Path

from cluster import MASTER_PORT, Cluster, Json, Release, contents

MASTERS = ("master-1", "master-2", "master-3")
ENGINES = {"node-1": "fjall", "node-2": "sled"}


def create(cluster: Cluster) -> None:
    """Starts the cluster, and changes a setting for a reason that only the masters store."""
    cluster.masters = [f"{cluster.host}:{MASTER_PORT + offset}" for offset in range(len(MASTERS))]
    http = f"--http {cluster.host}:0"
    for name in MASTERS:
        cluster.serve(name, f"{http} --bootstrap --replicas 2 --split-keys m")
    for name, engine in ENGINES.items():
        cluster.serve(name, f"{http} --engine {engine}")
    cluster.wait_healthy()
    cluster.run("settings", "set", "lease_ms=800", "--at-once", "--because", "the fixture")


def write_keys(cluster: Cluster, prefix: str) -> dict[bytes, bytes]:
    """Writes keys that start with `prefix`, and returns those that must remain."""
    cluster.each(f"""
        put {prefix}/text old
        put {prefix}/text {prefix}
        put {prefix}/ttl 1 --ttl 30d
        put {prefix}/deleted 2
        del {prefix}/deleted
        incr {prefix}/counter 7""")
    values = {"text": prefix, "ttl": "1", "counter": "7"}
    return {f"{prefix}/{name}".encode(): text.encode() for name, text in values.items()}


def describe(cluster: Cluster, model: dict[bytes, bytes]) -> Json:
    """Returns what the commands report, after checking the rows against the model."""
    rows = cluster.run("scan")
    assert contents(rows) == model
    assert all(("ttl_ms" in row) == row["key"].endswith("/ttl") for row in rows)
    return {"rows": rows, "settings_history": cluster.run("settings", "history")}


def write(cluster: Cluster) -> None:
    create(cluster)
    model = write_keys(cluster, "a/flushed") | write_keys(cluster, "x/flushed")
    # A node flushes its state every five seconds.
    time.sleep(7)
    model |= write_keys(cluster, "a/recent") | write_keys(cluster, "x/recent")
    cluster.wait_healthy()
    recorded = describe(cluster, model)
    # No process may live long enough to react to the death of another.
    for process in cluster.processes.values():
        process.kill()
    for name in list(cluster.processes):
        cluster.stop(name)
    cluster.release.pack("cluster", cluster.dir, [*MASTERS, *ENGINES])
    cluster.release.record("cluster.json", [recorded])


def main() -> None:
    binary, out = sys.argv[1:]
    release = Release(Path(binary).resolve(), 2, Path(out).resolve())
    assert not (release.out / "cluster.tar.gz").exists(), "a fixture is never written again"
    with closing(Cluster(release, release.level << 16 | 0xCA7E, "127.0.0.32")) as cluster:
        write(cluster)


if __name__ == "__main__":
    main()
