"""The fixtures of every release since 0.5: compressed tables, and merges of shards with TTLs.

One node has all three shards, which begin at the empty key, at `h` and at `p`.
"""

import hashlib
import json
import shutil
import signal
import subprocess
import time
import zlib

from cluster import Json, Release, RollbackCluster, contents, json_lines, now, wait

# The distance between two shards' clocks. A merge shifts deadlines if it exceeds a second.
CLOCKS_APART_S = 15
# The engine trains a dictionary on 64 values of this size, and uses it for the others.
DOCUMENT_BYTES = 4096
DOCUMENTS = 75
# `../merges.rs` also compares longer values by their checksums.
SHOWN_BYTES_MAX = 40
DICTIONARY_MAGIC = bytes.fromhex("37a430ec")
# Nothing listens on this port.
CLOSED_PORT = 17933


class Merges(RollbackCluster):
    """The cluster, and a model of the keys that it has acknowledged."""

    def __init__(self, release: Release, engine: str) -> None:
        super().__init__(release, release.level << 16 | 0x3CA7, "127.0.0.35")
        self.engine = engine
        self.model: dict[bytes, bytes] = {}
        # Commands must also work while the node is paused.
        self.env["CATENA_ENDPOINTS"] = self.master

    def start(self, name: str) -> None:
        flags = f"--http {self.host}:0 --snapshot-store {self.dir}/snapshots"
        if name == "master-1":
            flags += " --bootstrap --replicas 1 --split-keys h,p"
        if name == "node-1":
            flags += f""" --engine {self.engine} --backup-store {self.dir}/backup
                --backup-interval 1s"""
        if name == "node-2":
            flags += f" --advertise {self.host}:{CLOSED_PORT}"
        self.serve(name, flags)

    def restart(self, name: str) -> None:
        self.stop(name, gracefully=True)
        self.start(name)
        self.wait_healthy()

    def put(self, values: dict[str, str], *ttl: str) -> None:
        self.run("batch", stdin=json_lines(["put", *pair, *ttl] for pair in values.items()))
        self.model |= {key.encode(): value.encode() for key, value in values.items()}

    def write(self, number: int) -> None:
        """Adds keys with and without a TTL to each original shard, and changes earlier ones."""
        for prefix in "aix":
            self.put({f"{prefix}/{number}/plain": "1"})
            self.put({f"{prefix}/{number}/{name}": "2" for name in ("ttl", "log", "gone")}, "30d")
            if number > 0:
                earlier = f"{prefix}/{number - 1}"
                # An append keeps the deadline.
                changes = [["append", f"{earlier}/log", "3"], ["del", f"{earlier}/gone"]]
                self.run("batch", stdin=json_lines(changes))
                self.model[f"{earlier}/log".encode()] += b"3"
                del self.model[f"{earlier}/gone".encode()]

    def point(self) -> Json:
        """Returns the time, and all rows after checking them against the model."""
        rows = self.run("scan")
        assert contents(rows) == self.model
        for row in rows:
            if len(row["value"]) > SHOWN_BYTES_MAX:
                row["value"] = zlib.crc32(row["value"].encode())
        return {"to": now(), "rows": rows}

    def merge_and_kill(self) -> None:
        """Merges shard 3, and kills the node before the flush that follows 250 ms later."""
        command = [str(self.release.binary), "chain", "merge", "1", "--no-wait", "--yes"]
        log = self.dir / "node-1.log"
        with subprocess.Popen(command, env=self.env, stdout=subprocess.DEVNULL):
            wait(lambda: "shards merged shard=1 right=3" in log.read_text(), interval_s=0.005)
            self.stop("node-1")

    def count_events(self, action: str) -> int:
        return sum(event["action"] == action for event in self.run("events", "--limit", "1000"))

    def plan_merge_while_paused(self) -> None:
        """Pauses the node, and gets a plan for shard 1 published before the master notices."""
        # The reports of the last change must have arrived.
        time.sleep(3)
        plans = self.count_events("plan-merge")
        self.processes["node-1"].send_signal(signal.SIGSTOP)
        # `catena chain merge` would first wait for the node, so this sends `shard_id: 1` itself.
        flags = """--silent --fail --http2-prior-knowledge --data-binary @-
            --header content-type:application/grpc"""
        command = ["curl", "--disable", "--noproxy", "*", *flags.split()]
        command += [f"http://{self.master}/catena.v1.Shards/MergeShards"]
        subprocess.run(command, input=b"\0\0\0\0\2\x10\1", stdout=subprocess.DEVNULL, check=True)
        wait(lambda: self.count_events("plan-merge") > plans)


def document(number: int) -> str:
    """Returns a value that compresses well alone, and better with a dictionary."""
    text = hashlib.sha512(b"catena").hexdigest() * (DOCUMENT_BYTES // 128)
    return json.dumps({"number": number, "text": text})


def set_clocks_apart(cluster: Merges) -> None:
    """Puts shard 2's clock behind that of shard 1, and shard 3's ahead of it.

    After a restart, each clock continues from its shard's last record.
    """
    for key in ("a/clock", "x/clock"):
        time.sleep(CLOCKS_APART_S)
        cluster.put({key: "0"})
    cluster.restart("node-1")


def record_node(cluster: Merges) -> None:
    """Merges all shards, archives the killed node, and records the rows at four times."""
    name = f"merges-{cluster.engine}"
    set_clocks_apart(cluster)
    cluster.put({f"i/document/{no:02}": document(no) for no in range(DOCUMENTS)}, "40d")
    cluster.write(0)
    points = [cluster.point()]
    cluster.run("chain", "merge", "1", "--yes")
    cluster.write(1)
    points.append(cluster.point())

    # A graceful stop flushes the state. Only the log has the next writes and the second merge.
    cluster.stop("node-1", gracefully=True)
    flushed = cluster.tables("node-1")
    assert any(DICTIONARY_MAGIC in table.read_bytes() for table in flushed)
    cluster.start("node-1")
    cluster.wait_healthy()
    cluster.write(2)
    points.append(cluster.point())
    cluster.merge_and_kill()
    is_unchanged = cluster.tables("node-1") == flushed
    assert is_unchanged, "the machine was too slow to finish before the next flush"
    cluster.release.pack(name, cluster.dir / "node-1")

    cluster.start("node-1")
    cluster.wait_healthy()
    cluster.write(3)
    cluster.release.record(f"{name}.jsonl", [*points, cluster.point()])


def record_backup(cluster: Merges) -> None:
    # The backup must reach past the last recorded time. A graceful stop uploads the rest.
    cluster.put({"a/last": "0"})
    wait(lambda: cluster.status()["backup"]["state"] == "current")
    cluster.stop("node-1", gracefully=True)
    cluster.run("backup", "verify", cluster.dir / "backup")
    cluster.release.pack("merges-backup-store", cluster.dir / "backup")


def split_and_merge_automatically(cluster: Merges) -> None:
    cluster.each("""
        scaling set --shard-size-max 250000 --merges on
        scaling enable""")
    cluster.wait_event("split", "scaling")
    cluster.wait_healthy()
    cluster.each("""
        scaling set --shard-size-max 16GiB
        del --prefix i/ --yes""")
    cluster.wait_event("want-merge", "scaling")
    wait(lambda: len(cluster.status()["chains"]) == 1)


def cancel_a_merge(cluster: Merges) -> None:
    """Withdraws a plan that the node never gets, because it is killed while it is paused."""
    cluster.plan_merge_while_paused()
    cluster.run("chain", "merge", "1", "--cancel", "--no-wait", "--yes")
    time.sleep(1)
    cluster.stop("node-1")
    cluster.start("node-1")
    wait(lambda: cluster.count_events("cancel-merge"))
    cluster.wait_healthy()


def penalize_a_learner(cluster: Merges) -> None:
    """Moves a shard to a node that reports to the master, but that no peer can dial."""
    cluster.start("node-2")
    wait(lambda: len(cluster.status()["nodes"]) == 2)
    cluster.run("chain", "move", "1", "1", "2", "--no-wait", "--yes")
    wait(lambda: cluster.count_events("penalize"))


def record_masters(cluster: Merges) -> None:
    """Archives a master with every command of merges and a pending plan, and a rolled-back one."""
    release = cluster.release
    split_and_merge_automatically(cluster)
    cluster.run("chain", "split", "1", "--at", "m")
    cancel_a_merge(cluster)
    penalize_a_learner(cluster)
    cluster.plan_merge_while_paused()
    cluster.record_master("merges-master")
    shutil.copyfile(cluster.dir / "master.backup", release.out / "merges-master.backup")
    release.pack("merges-snapshot-store", cluster.dir / "snapshots")

    cluster.stop("node-1")
    cluster.stop("node-2")
    cluster.start("node-1")
    cluster.roll_back_master()
    cluster.wait_healthy()
    cluster.record_master("merges-master-rolled-back")


def write(cluster: Merges) -> None:
    cluster.bootstrap()
    record_node(cluster)
    if cluster.engine != "fjall":
        return

    record_backup(cluster)
    cluster.start("node-1")
    cluster.wait_healthy()
    record_masters(cluster)
