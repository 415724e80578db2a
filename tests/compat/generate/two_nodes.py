"""The fixtures of every release since 0.4: open transactions and an etcd namespace.

The keys below `m`, which include the namespace, are on node 1, and the others on node 2.
"""

import base64
import http.client
import json
import signal
import subprocess
import time
from pathlib import Path

from cluster import Cluster, Json, Release, contents, json_lines, wait

FIRST_HTTP_PORT = 17733
ETCD_PORT = 17833
# A node flushes its state every five seconds.
FLUSHED_AFTER_S = 7
DAY_S = 86_400
LEASE, OTHER_LEASE, REVOKED_LEASE = 7, 8, 9

Batch = list[list[object] | Json]

# The home of a batch is the shard of its first key.
FINISHED: Batch = [
    ["put", "a/balance", "100"],
    ["put", "a/undecided", "old"],
    ["put", "z/balance", "100"],
    ["put", "z/deleted", "old"],
    ["put", "z/log", "old"],
    ["put", "z/undecided", "old"],
]
DECIDED: Batch = [
    ["incr", "a/balance", -30],
    {"op": "no_other_keys", "prefix": "z/empty/"},
    ["incr", "z/balance", 30],
    ["del", "z/deleted"],
    ["append", "z/log", " new"],
    ["put", "z/ttl", "new", "30d"],
]
DECIDED_OTHERWISE: Batch = [
    {"op": "expect", "key": "a/absent", "present": True},
    ["put", "a/branch", "then"],
    ["put", "z/branch", "then"],
    {"op": "else"},
    ["put", "a/branch", "else"],
    ["put", "z/branch", "else"],
]
UNDECIDED: Batch = [["put", "z/undecided", "new"], ["put", "a/undecided", "new"]]
RESOLVED = {
    b"a/balance": b"70",
    b"a/branch": b"else",
    b"a/undecided": b"old",
    b"z/balance": b"130",
    b"z/branch": b"else",
    b"z/log": b"old new",
    b"z/ttl": b"new",
    b"z/undecided": b"old",
}


class TwoNodes(Cluster):
    def __init__(self, release: Release, engine: str) -> None:
        super().__init__(release, release.level << 16 | 0x2CA7, "127.0.0.34")
        self.engine = engine

    def start_node(self, node_id: int, full_interval: str = "24h") -> None:
        flags = f"""--http {self.host}:{FIRST_HTTP_PORT + node_id - 1} --engine {self.engine}
            --backup-store {self.dir}/backup --backup-interval 1s
            --backup-full-interval {full_interval}"""
        if node_id == 1:
            flags += f" --etcd-listen {self.host}:{ETCD_PORT}"
        self.serve(f"node-{node_id}", flags)

    def send_signal(self, node_id: int, number: signal.Signals) -> None:
        self.processes[f"node-{node_id}"].send_signal(number)

    def request(self, port: int, path: str, body: Json | None = None) -> str:
        connection = http.client.HTTPConnection(self.host, port, timeout=10)
        try:
            if body is None:
                connection.request("GET", path)
            else:
                connection.request("POST", path, json.dumps(body))
            return connection.getresponse().read().decode()
        finally:
            connection.close()

    def wait_open(self, node_id: int, prepares: int, decisions: int) -> None:
        """Waits until a node has that many open prepares and decisions."""
        wanted = {"prepares": prepares, "decisions": decisions}

        def is_reached() -> bool:
            try:
                page = self.request(FIRST_HTTP_PORT + node_id - 1, "/metrics")
            except ConnectionError:
                return False
            return all(f"\ncatena_transaction_open_{it} {wanted[it]}\n" in page for it in wanted)

        wait(is_reached, interval_s=0.005)

    def begin(self, node_id: int, batch: Batch) -> subprocess.Popen[bytes]:
        """Sends a batch to a node, and does not wait for its outcome."""
        name = f"batch-{len(self.processes)}"
        (self.dir / name).write_bytes(json_lines(batch))
        command = [str(self.release.binary), "batch", "--endpoints", self.node(node_id)]
        with open(self.dir / name) as stdin, open(self.dir / f"{name}.log", "w") as log:
            process = subprocess.Popen(command, env=self.env, stdin=stdin, stdout=log, stderr=log)
        self.processes[name] = process
        return process

    def etcd(self, path: str, request: Json) -> Json:
        response: Json = json.loads(self.request(ETCD_PORT, f"/v3/{path}", request))
        return response


def encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def write_etcd(cluster: TwoNodes) -> list[Json]:
    """Writes a history with leases and a compaction. Returns reads with their responses."""
    model: dict[str, tuple[str, int]] = {}
    history: dict[int, dict[str, tuple[str, int]]] = {}

    def change(path: str, request: Json) -> None:
        history[int(cluster.etcd(path, request)["header"]["revision"])] = dict(model)

    def put_request(key: str, value: str, lease: int = 0) -> Json:
        model[encode(key)] = (encode(value), lease)
        return {"key": encode(key), "value": encode(value), "lease": lease}

    def delete_request(key: str) -> Json:
        del model[encode(key)]
        return {"key": encode(key)}

    for lease in (LEASE, OTHER_LEASE, REVOKED_LEASE):
        assert "ID" in cluster.etcd("lease/grant", {"ID": lease, "TTL": 10 * lease * DAY_S})
    for value in ("compacted", "oldest", "newer"):
        change("kv/put", put_request("/config", value))
    change("kv/put", put_request("/recreated", "first"))
    change("kv/deleterange", delete_request("/recreated"))
    change("kv/put", put_request("/leased/1", "1", LEASE))
    change("kv/put", put_request("/leased/2", "2", LEASE))
    change("kv/put", put_request("/leased/moved", "3", LEASE))
    change("kv/put", put_request("/revoked", "4", REVOKED_LEASE))
    del model[encode("/revoked")]
    change("lease/revoke", {"ID": REVOKED_LEASE})
    puts = [put_request("/leased/moved", "5", OTHER_LEASE), put_request("/recreated", "second")]
    operations = [{"request_put": put} for put in puts]
    operations += [{"request_delete_range": delete_request("/config")}]
    change("kv/txn", {"success": operations})
    compacted, oldest, *_ = history
    assert "header" in cluster.etcd("kv/compaction", {"revision": oldest, "physical": True})

    reads = []
    for revision, expected in history.items():
        request: Json = {"key": encode("/"), "range_end": encode("0"), "revision": revision}
        response = cluster.etcd("kv/range", request)
        found = {
            kv["key"]: (kv["value"], int(kv.get("lease", 0))) for kv in response.get("kvs", [])
        }
        assert "compacted" in response["error"] if revision == compacted else found == expected
        reads.append({"path": "kv/range", "request": request, "response": response})
    for lease in (LEASE, OTHER_LEASE, REVOKED_LEASE):
        request = {"ID": lease, "keys": True}
        response = cluster.etcd("lease/timetolive", request)
        assert response.get("keys", []) == sorted(key for key in model if model[key][1] == lease)
        reads.append({"path": "lease/timetolive", "request": request, "response": response})
    return reads


def leave_transactions_open(cluster: TwoNodes) -> None:
    """Pauses the nodes in turn, so that each misses messages of the other, and kills both.

    Node 1 must get its votes within half a second, or it aborts the transactions.
    """
    cluster.send_signal(2, signal.SIGSTOP)
    decided = [cluster.begin(1, batch) for batch in (DECIDED, DECIDED_OTHERWISE)]
    cluster.wait_open(1, prepares=2, decisions=0)
    cluster.send_signal(1, signal.SIGSTOP)

    cluster.send_signal(2, signal.SIGCONT)
    undecided = cluster.begin(2, UNDECIDED)
    cluster.wait_open(2, prepares=3, decisions=0)
    # A vote is sent after the fsync of its prepare.
    time.sleep(0.05)
    cluster.send_signal(2, signal.SIGSTOP)
    undecided.kill()

    cluster.send_signal(1, signal.SIGCONT)
    assert [process.wait() for process in decided] == [0, 0], "the machine was too slow"
    cluster.stop("node-2")
    time.sleep(FLUSHED_AFTER_S)
    cluster.wait_open(1, prepares=1, decisions=2)
    cluster.stop("node-1")


def checked(rows: list[Json]) -> list[Json]:
    """Returns the rows outside the etcd namespace, after checking them."""
    rows = [row for row in rows if "key" in row and not str(row["key"]).startswith("etcd/")]
    assert contents(rows) == RESOLVED, rows
    return rows


def wait_new_file(directory: Path) -> None:
    before = set(directory.iterdir())
    wait(lambda: set(directory.iterdir()) - before)


def record_backup(cluster: TwoNodes) -> None:
    """Lets each node alone take a full copy with its open records, and archives the backup."""
    store = cluster.dir / "backup"
    for node_id, prepares, decisions in ((1, 1, 2), (2, 2, 0)):
        copies = next(store.glob(f"*/shard-{node_id}/copies"))
        cluster.start_node(node_id, full_interval="3s")
        cluster.wait_open(node_id, prepares, decisions)
        wait_new_file(copies)
        cluster.stop(f"node-{node_id}", gracefully=True)
    cluster.run("backup", "verify", store)
    rows = checked(cluster.run("backup", "restore", store, "--to-file", "-"))
    cluster.release.record("two-nodes-backup-store.rows.jsonl", rows)
    cluster.release.pack("two-nodes-backup-store", store)


def write(cluster: TwoNodes) -> None:
    release = cluster.release
    name = f"two-nodes-{cluster.engine}"
    # The links must outlast the pauses.
    (cluster.dir / "settings.toml").write_text("link_silence_ms = 5000\n")
    flags = "--bootstrap --replicas 1 --nodes 2 --split-keys m --settings settings.toml"
    cluster.serve("master-1", f"--http {cluster.host}:0 {flags}")
    cluster.start_node(1)
    cluster.start_node(2)
    cluster.wait_healthy()
    assert [chain["members"][0]["node"] for chain in cluster.status()["chains"]] == [1, 2]
    wait(lambda: cluster.call("batch", stdin=json_lines(FINISHED)).returncode == 0)
    release.record(f"{name}.etcd.jsonl", write_etcd(cluster))
    wait(lambda: cluster.status()["backup"]["state"] == "current")
    cluster.stop("master-1")

    leave_transactions_open(cluster)
    release.pack(name, cluster.dir, ["node-1", "node-2"])
    if cluster.engine == "fjall":
        record_backup(cluster)
    cluster.start_node(1)
    cluster.start_node(2)
    for node_id in (1, 2):
        cluster.wait_open(node_id, prepares=0, decisions=0)
    release.record(f"{name}.rows.jsonl", checked(cluster.run("scan")))
