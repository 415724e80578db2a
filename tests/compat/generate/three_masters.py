"""The fixtures of every release since 0.6: a complete cluster, and its copies.

It has TLS, three masters, and three nodes that each store all shards. Node 3 uses sled.
"""

import base64
import http.client
import json
import shutil
import signal
import ssl
import subprocess
import time

import redis_keys
from cluster import MASTER_PORT, Cluster, Json, Release, contents, json_lines, wait
from redis_clients import ENCODING, CheckedClient, Refused

FIRST_RESP_PORT = 17633
ETCD_PORT = 17833
MASTERS = ("master-1", "master-2", "master-3")
NODES = ("node-1", "node-2", "node-3")
PASSWORDS = {"shop": "the password of shop", "default": "the password of default"}
# The prefix of the changes that only the nodes' directories `history` have.
WATCHED = "a/"
# The collection that is deleted just before the nodes are killed.
DELETED = "deleted:list"


class ThreeMasters(Cluster):
    """The cluster, a Redis client of node 1, and a model of the other acknowledged keys."""

    def __init__(self, release: Release) -> None:
        super().__init__(release, release.level << 16 | 0x4CA7, "127.0.0.36")
        self.masters = [f"{self.host}:{MASTER_PORT + offset}" for offset in range(len(MASTERS))]
        self.env["CATENA_ENDPOINTS"] = ",".join([*map(self.node, (1, 2, 3)), *self.masters])
        self.model: dict[bytes, bytes] = {}
        self.issue_certificates(MASTERS + NODES)
        self.redis = CheckedClient(self.dir)
        self.processes["redis"] = self.redis.server

    def start(self, name: str, flags: str = "") -> None:
        flags += f" --http {self.host}:0 --tls require --auth enforce --tls-dir certs"
        if name in NODES:
            flags += f""" --resp-listen {self.host}:{FIRST_RESP_PORT + NODES.index(name)}
                --plaintext-passwords --engine {"sled" if name == "node-3" else "lsm"}
                --backup-store {self.dir}/backup --backup-interval 1s"""
        if name == "node-1":
            flags += f" --etcd-listen {self.host}:{ETCD_PORT}"
        self.serve(name, flags)

    def start_all(self) -> None:
        for name in NODES + MASTERS:
            self.start(name)
        self.wait_healthy()
        self.log_in()

    def log_in(self) -> None:
        self.redis.connect(self.host, FIRST_RESP_PORT, "shop", PASSWORDS["shop"])

    def put(self, key: str, value: str, *flags: str) -> None:
        self.run("put", key, "-", *flags, stdin=value.encode())
        self.model[key.encode()] = value.encode()

    def rows(self) -> list[Json]:
        """Returns the rows before those of Redis, after checking them against the model."""
        rows = self.run("scan", "--to", "resp/")
        assert contents(rows) == self.model
        return rows

    def wait_history(self, node: str) -> None:
        """Waits until a node with a new disk has copied older records, and is in all chains."""
        wait(lambda: any(self.dir.glob(f"{node}/history/*")))
        self.wait_healthy()


def create(cluster: ThreeMasters) -> None:
    """Starts the cluster, and backs up its masters before they have users or quotas."""
    for name in MASTERS:
        cluster.start(name, "--bootstrap --split-keys resp/0/m")
    for name in NODES:
        cluster.start(name)
    cluster.wait_healthy()
    cluster.each("""
        backup create early.backup
        role add redis --read-write resp/
        user add shop --role redis --no-token
        user add default --role redis --no-token
        user add former --role redis --no-token""")
    for user, password in (PASSWORDS | {"former": "the password of former"}).items():
        cluster.run("user", "password", user, "--password-file", "-", stdin=password.encode())
    cluster.each("""
        user password former --remove
        chain min-copies 1 --shard 1 --yes""")


def add_etcd_users(cluster: ThreeMasters) -> None:
    """Makes every kind of change to the users and roles of an etcd namespace."""
    certs = cluster.dir / "certs"
    context = ssl.create_default_context(cafile=certs / "ca.pem")
    context.load_cert_chain(certs / "admin-root.pem", certs / "admin-root.key")
    connection = http.client.HTTPSConnection(cluster.host, ETCD_PORT, context=context)

    def keys(letter: bytes) -> Json:
        start, end = (base64.b64encode(letter + last).decode() for last in (b"/", b"0"))
        return {"key": start, "range_end": end}

    changes: list[tuple[str, Json]] = [
        ("role/add", {"name": "app"}),
        ("role/add", {"name": "old"}),
        ("role/grant", {"name": "app", "perm": {"permType": "READWRITE", **keys(b"a")}}),
        ("role/grant", {"name": "app", "perm": {"permType": "READ", **keys(b"b")}}),
        ("role/revoke", {"role": "app", **keys(b"b")}),
        ("user/add", {"name": "web", "password": "the first password of web"}),
        ("user/add", {"name": "gone", "password": "the password of gone"}),
        ("user/changepw", {"name": "web", "password": "the password of web"}),
        ("user/grant", {"user": "web", "role": "app"}),
        ("user/grant", {"user": "web", "role": "old"}),
        ("user/revoke", {"name": "web", "role": "old"}),
        ("role/delete", {"role": "old"}),
        ("user/delete", {"name": "gone"}),
    ]
    for path, request in changes:
        connection.request("POST", f"/v3/auth/{path}", json.dumps(request))
        response = json.load(connection.getresponse())
        assert "error" not in response, (path, response)
    connection.close()


def write_history(cluster: ThreeMasters) -> Json:
    """Changes keys, and then replaces each node's disk. Returns a watch's token and events."""
    # A new disk gets a shard that was split off by state transfer, and not from the log.
    cluster.run("chain", "split", "1", "--at", WATCHED)
    cluster.wait_healthy()
    command = [str(cluster.release.binary), "watch", "--prefix", WATCHED, "--output", "json"]
    with subprocess.Popen(command, cwd=cluster.dir, env=cluster.env, stdout=subprocess.PIPE) as it:
        assert it.stdout
        token = json.loads(it.stdout.readline())["token"]
        it.kill()
    cluster.put("a/text", "first")
    cluster.put("a/text", "second")
    cluster.put("a/ttl", "1", "--ttl", "30d")
    cluster.run("batch", stdin=json_lines([["put", "a/gone", "2"], ["incr", "a/counter", 3]]))
    cluster.run("del", "a/gone")
    cluster.model[b"a/counter"] = b"3"
    written = [("a/text", "first"), ("a/text", "second"), ("a/ttl", "1"), ("a/gone", "2")]
    changes = [*written, ("a/counter", "3"), ("a/gone", None)]

    for number, name in enumerate(NODES, start=1):
        cluster.run("may-stop", f"node/{number}", "--wait", "--wait-timeout", "120s")
        cluster.stop(name, gracefully=True)
        shutil.rmtree(cluster.dir / name)
        cluster.start(name)
        cluster.wait_history(name)
    lines = cluster.run("watch", "--prefix", WATCHED, "--from", token, "--limit", str(len(changes)))
    events = [line for line in lines if line["type"] != "progress"]
    assert [(event["key"], event.get("value")) for event in events] == changes, events
    return {"token": token, "events": events}


def evict(cluster: ThreeMasters) -> None:
    """Overfills an evicting prefix, and leaves it with a few keys."""
    cluster.run("quota", "set", "cache/", "--bytes", "1MiB", "--evict", "lru")
    for number in range(40):
        cluster.run("put", f"cache/{number:02}", "-", stdin=b"c" * 40_000)
    wait(lambda: len(cluster.run("scan", "--prefix", "cache/")) < 30)
    cluster.run("del", "--prefix", "cache/", "--yes")
    cluster.put("cache/kept", "1")


def set_other_quotas(cluster: ThreeMasters) -> None:
    cluster.each("""
        quota set resp/2/ --bytes 2MiB --evict lru-with-ttl
        quota set sessions/ --bytes 3MiB --evict soonest-expiry
        quota set logs/ --bytes 10GiB
        quota set gone/ --bytes 1MiB
        quota remove gone/
        quota set --user shop --requests-per-second 50000 --bytes-per-second 200MiB
        quota set --user former --requests-per-second 5""")


def work_in_the_margins(cluster: ThreeMasters) -> None:
    """Gives database 1 a quota below its size, and then acts as the workers of job queues."""
    redis = cluster.redis
    redis.call("SELECT", 1)
    for number in range(15):
        redis.call("RPUSH", "jobs", f"{number:02}" * 50_000)
    cluster.run("quota", "set", "resp/1/", "--bytes", "1MiB")

    def is_full() -> bool:
        try:
            redis.call("RPUSH", "jobs", "until the node enforces the quota")
        except Refused as error:
            return str(error).startswith("OOM")
        return False

    wait(is_full)
    for tag in ("first", "second"):
        _, job = redis.call("BLPOP", "jobs", 1)
        redis.call("MULTI")
        redis.call("ZADD", "unacked_index", 1, tag)
        redis.call("HSET", "unacked", tag, job + " with its route" * 100)
        redis.call("EXEC")
    # The block is the start of Sidekiq's heartbeat, for which a node writes `redis-workers.json`.
    redis.each(f"""
        BLMOVE jobs active LEFT RIGHT 1
        SET lock worker NX EX {50 * redis_keys.DAY_S}
        BLPOP empty 0.05
        MULTI
        SADD processes host:1
        EXISTS host:1
        EXEC
        SELECT 0""")
    wait((cluster.dir / "node-1/redis-workers.json").exists)
    wait(lambda: any(cluster.dir.glob("node-*/quota-margins.json")))


def write_unusual_rows(cluster: ThreeMasters) -> None:
    """Stores a string that equals a header of its key, and splits a shard within a collection."""
    cluster.redis.call("HSET", "wrapped", "field", "value")
    [header] = contents(cluster.run("get", "resp/0/wrapped")).values()
    cluster.redis.call("SET", "wrapped", header.decode(ENCODING))
    rows = list(contents(cluster.run("scan", "--prefix", "resp/0/flushed:zset:copied")))
    assert len(rows) > redis_keys.LARGE
    cluster.run("chain", "split", "3", "--hex", "--at", rows[len(rows) // 2].hex())
    cluster.wait_healthy()


def pause_a_rollout(cluster: ThreeMasters) -> None:
    cluster.run("settings", "set", "lease_ms=800", "--soak", "10m")
    wait(lambda: cluster.run("rollout", "status")[0]["nodes"])
    cluster.run("rollout", "pause", "--because", "the fixture")


def kill_before_a_sweep(cluster: ThreeMasters) -> None:
    """Deletes a large collection, and kills all processes before its rows are swept."""

    def count_logged() -> int:
        segments = cluster.dir.glob("node-*/log/segment-*")
        return sum(segment.read_bytes().count(DELETED.encode()) for segment in segments)

    redis_keys.add(cluster.redis, "list", DELETED, ["dead"] * redis_keys.LARGE)
    before = count_logged()
    assert before >= len(NODES) * redis_keys.LARGE
    cluster.redis.call("DEL", DELETED)
    for name in NODES + MASTERS:
        cluster.processes[name].send_signal(signal.SIGKILL)
    for name in NODES + MASTERS:
        cluster.stop(name)
    assert count_logged() - before < redis_keys.LARGE, "the machine was too slow"


def describe(cluster: ThreeMasters) -> Json:
    """Returns what the commands report about the cluster's state."""
    return {
        "passwords": PASSWORDS,
        "rows": cluster.rows(),
        "users": cluster.run("user", "list"),
        "quotas": cluster.run("quota", "list"),
        "chains": cluster.run("chain", "list"),
        "rollout": cluster.run("rollout", "status")[0],
    }


def record_copies(cluster: ThreeMasters) -> None:
    """Archives the export and the continuous backup. It stops the cluster."""
    release = cluster.release
    cluster.run("export", "export.jsonl")
    release.pack("three-masters-export", cluster.dir, ["export.jsonl"])
    wait(lambda: cluster.status()["backup"]["state"] == "current")
    for name in MASTERS:
        cluster.stop(name)
    for name in NODES:
        cluster.stop(name, gracefully=True)
    cluster.run("backup", "verify", cluster.dir / "backup")
    release.pack("three-masters-backup-store", cluster.dir / "backup")


def record_restored_master(cluster: ThreeMasters) -> None:
    """Restores one master from the early backup, so that it adopts floors, quotas and users."""
    shutil.rmtree(cluster.dir / "master-1")
    cluster.masters = [cluster.master]
    for name in NODES:
        cluster.start(name)
    cluster.start("master-1", "--restore early.backup")
    wait(lambda: b"shop" in cluster.call("user", "list").stdout)
    wait(lambda: b"logs/" in cluster.call("quota", "list").stdout)
    cluster.wait_healthy()
    cluster.record_master("three-masters-restored")


def write(cluster: ThreeMasters) -> None:
    release, redis = cluster.release, cluster.redis
    create(cluster)
    add_etcd_users(cluster)
    watch = write_history(cluster)
    evict(cluster)
    set_other_quotas(cluster)
    cluster.log_in()
    redis_keys.write(redis, "flushed")
    write_unusual_rows(cluster)
    # A node flushes its state every five seconds.
    time.sleep(7)
    work_in_the_margins(cluster)
    pause_a_rollout(cluster)
    recorded = describe(cluster) | {"watch": watch}
    cluster.run("backup", "create", release.out / "three-masters.backup")
    redis_keys.write(redis, "recent")
    kill_before_a_sweep(cluster)
    release.pack("three-masters", cluster.dir, MASTERS + NODES)
    release.record("three-masters.json", [recorded])

    cluster.start_all()
    for database in (1, 0):
        redis.call("SELECT", database)
        redis_keys.read_all(redis)
    release.record("three-masters.reads.jsonl", redis.transcript)
    record_copies(cluster)
    record_restored_master(cluster)
    cluster.log_in()
    for prefix in ("flushed", "recent"):
        redis_keys.continue_writing(redis, prefix)
    release.record("three-masters.writes.jsonl", redis.transcript)
