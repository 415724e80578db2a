"""The fixtures of every release since 0.3, from a cluster with TLS whose keys are on one node."""

import shutil
import socket
import ssl
import subprocess
import time

from cluster import Json, Release, RollbackCluster, contents, json_lines, now, wait

RESP_PORT = 17633
DAY_MS = 86_400_000


class OneNode(RollbackCluster):
    """The cluster, and a model of the keys that it has acknowledged."""

    def __init__(self, release: Release, engine: str) -> None:
        super().__init__(release, release.level << 16 | 0xCA7E, "127.0.0.33")
        self.engine = engine
        self.model: dict[bytes, bytes] = {}
        self.issue_certificates(("master-1", "node-1", "node-2", "node-3"))

    def start(self, name: str) -> None:
        flags = f"""--http {self.host}:0 --snapshot-store {self.dir}/snapshots --tls require
            --auth enforce --tls-ca certs/ca.pem --tls-cert certs/{name}.pem
            --tls-key certs/{name}.key"""
        if name == "master-1":
            flags += " --bootstrap --replicas 1 --split-keys m"
        if name == "node-1":
            flags += f""" --engine {self.engine} --resp-listen {self.host}:{RESP_PORT}
                --backup-store {self.dir}/backup --backup-interval 1s"""
        if name == "master-1" and self.release.level >= 4:
            flags += " --scaling"
        self.serve(name, flags)

    def write(self, prefix: str) -> None:
        """Makes every kind of write to keys that start with `prefix`."""
        large = bytes(range(256)) * 5
        binary_key = f"{prefix}/".encode() + b"\xff\x00"
        self.run("put", f"{prefix}/text", 'ä "quoted"')
        self.run("put", f"{prefix}/empty", "")
        self.run("put", "--hex", binary_key.hex(), "00ff")
        self.run("put", f"{prefix}/large", "-", stdin=large)
        self.each(f"""
            append {prefix}/large tail
            put {prefix}/ttl 1 --ttl 30d
            put {prefix}/later-ttl 2
            ttl {prefix}/later-ttl 40d
            put {prefix}/expired 3 --ttl 1ms
            put {prefix}/deleted 4
            del {prefix}/deleted
            incr {prefix}/counter 7
            cas {prefix}/swapped --expect-absent 5""")
        batch = [
            {"op": "put", "key": f"{prefix}/batch", "value": "6"},
            {"op": "incr", "key": f"{prefix}/counter", "by": -9},
        ]
        self.run("batch", stdin=json_lines(batch))
        # An import writes in a session, which belongs to its user.
        self.run("import", stdin=f"key,value\n{prefix}/imported,8\n".encode())
        values = {"text": 'ä "quoted"', "empty": "", "ttl": "1", "later-ttl": "2", "batch": "6"}
        values |= {"counter": "-2", "swapped": "5", "imported": "8"}
        self.model |= {f"{prefix}/{name}".encode(): text.encode() for name, text in values.items()}
        self.model[binary_key] = b"\x00\xff"
        self.model[f"{prefix}/large".encode()] = large + b"tail"
        wait(lambda: self.call("get", f"{prefix}/expired").returncode == 3)

    def put(self, key: str, value: str) -> None:
        self.run("put", key, value)
        self.model[key.encode()] = value.encode()

    def delete(self, key: str) -> None:
        self.run("del", key)
        del self.model[key.encode()]

    def redis(self, token: str, commands: str) -> None:
        context = ssl.create_default_context(cafile=self.dir / "certs/ca.pem")
        plain = socket.create_connection((self.host, RESP_PORT))
        with context.wrap_socket(plain, server_hostname=self.host) as connection:
            replies = connection.makefile("rb")
            for command in [f"AUTH {token}", *commands.strip().splitlines()]:
                connection.sendall(command.strip().encode() + b"\r\n")
                reply = replies.readline()
                assert reply[:1] in b"+:", (command, reply)

    def rows(self) -> list[Json]:
        """Returns all rows, after checking those that are not Redis keys against the model."""
        rows = self.run("scan")
        found = contents(rows)
        assert {key: found[key] for key in found if not key.startswith(b"resp/")} == self.model
        return rows

    def split(self, shard: int, key: str) -> None:
        self.run("chain", "split", str(shard), "--at", key)
        self.wait_healthy()


def add_users(cluster: OneNode) -> dict[str, str]:
    """Makes every kind of change to the access table, and returns the tokens."""
    cluster.each("""
        role add orders --read-write a/ --read catalog/ --write old/
        role add cache --read-write resp/
        role add gone --read-all-keys
        role remove gone
        role grant orders --hex --read 00ff
        role revoke orders --write old/
        user add alice --role orders --role monitor --save-token alice.token
        user revoke alice monitor
        user add bob --save-token bob.token
        user grant bob cache
        user add carol --role orders --no-token
        user add dave --role orders --save-token dave.token
        user remove dave
        cert user erin
        cert user frank
        cert revoke certs/user-erin.pem
        cert revoke certs/user-frank.pem
        cert unrevoke certs/user-frank.pem""")
    users = ("alice", "bob", "dave")
    return {user: (cluster.dir / f"{user}.token").read_text().strip() for user in users}


def create(cluster: OneNode) -> dict[str, str]:
    """Starts and configures the cluster, and returns its users' tokens."""
    cluster.bootstrap()
    tokens = add_users(cluster)
    cluster.each("""
        chain keep-together add tenant/*/
        chain keep-together add gone/
        chain keep-together remove gone/
        scaling set --shard-size-max 16GiB --hot-requests 20000
        scaling enable
        controller pause scaling
        settings set append_whole_bytes=1024 --at-once""")
    return tokens


def record_node(cluster: OneNode, redis_token: str) -> list[Json]:
    """Writes keys, and archives the killed node. Returns the rows at three times."""
    release = cluster.release
    name = f"node-{cluster.engine}"
    for prefix in ("a/1", "h/1", "x/1"):
        cluster.write(prefix)
    commands = f"""
        SET text hello
        APPEND text !
        INCRBY counter 41
        SET session alice PX {50 * DAY_MS}
        MSET {{cart}}:1 apple {{cart}}:2 pear
        SET deleted 1
        DEL deleted
        SELECT 3
        SET text other"""
    cluster.redis(redis_token, commands)
    points: list[Json] = [{"to": now(), "rows": cluster.rows()}]
    cluster.split(1, "g")
    cluster.delete("h/1/text")
    points.append({"to": now(), "rows": cluster.rows()})
    cluster.write("h/2")

    # A graceful stop flushes the state. Only the log has the second split and the writes after it.
    time.sleep(3)
    release.record(f"{name}.flushed.jsonl", cluster.rows())
    cluster.stop("node-1", gracefully=True)
    flushed = cluster.tables("node-1")
    cluster.start("node-1")
    cluster.wait_healthy()
    cluster.put("x/2/before-the-split", "9")
    cluster.split(2, "w")
    cluster.write("n/1")
    cluster.delete("x/1/text")
    cluster.redis(redis_token, "INCR counter")
    points.append({"to": None, "rows": cluster.rows()})
    release.record(f"{name}.replayed.jsonl", points[-1]["rows"])
    cluster.stop("node-1")
    is_unchanged = cluster.tables("node-1") == flushed
    assert is_unchanged, "the machine was too slow to finish before the next flush"
    release.pack(name, cluster.dir / "node-1")
    return points


def record_copies(cluster: OneNode, tokens: dict[str, str], points: list[Json]) -> None:
    """Archives the export and the continuous backup."""
    release = cluster.release
    cluster.run("export", release.out / "export.jsonl")
    listed: Json = {"tokens": tokens, "settings": cluster.run("settings", "get")}
    listed |= {"users": cluster.run("user", "list"), "roles": cluster.run("role", "list")}
    release.record("backup-store.json", [listed])
    release.record("backup-store.rows.jsonl", points)
    # The new shard takes its first full copy, and a graceful stop uploads the rest of the log.
    wait(lambda: list(cluster.dir.glob("backup/*/shard-4/copies/*")))
    cluster.stop("node-1", gracefully=True)
    cluster.run("backup", "verify", cluster.dir / "backup")
    release.pack("backup-store", cluster.dir / "backup")


def send_single_shard_batch(cluster: OneNode) -> None:
    """Sends a batch over plain gRPC, without `across_shards`. No command sends such a batch."""

    def field(number: int, payload: bytes) -> bytes:
        return bytes([number << 3 | 2, len(payload)]) + payload

    changes = b"".join(field(2, field(1, key) + field(5, b"1")) for key in (b"a/x", b"a/y"))
    request = field(3, changes)
    flags = """--silent --fail --http2 --header content-type:application/grpc --data-binary @-
        --cacert certs/ca.pem --cert certs/admin-root.pem --key certs/admin-root.key"""
    command = ["curl", "--disable", "--noproxy", "*", *flags.split()]
    command += [f"https://{cluster.node(1)}/catena.v1.Kv/Batch"]
    frame = b"\0" + len(request).to_bytes(4) + request
    subprocess.run(command, cwd=cluster.dir, input=frame, stdout=subprocess.DEVNULL, check=True)
    cluster.run("get", "a/y")


def cause_incidents(cluster: OneNode) -> None:
    """Causes the events from which the control loop derives its budgets and open alarms."""
    send_single_shard_batch(cluster)
    for number in range(100):
        cluster.run("put", f"y/{number:03}", "y" * 1000)
    cluster.each("""
        scaling set --shard-size-max 80000
        controller resume scaling""")
    cluster.wait_event("split", "scaling")
    cluster.each("""
        controller pause scaling
        scaling set --shard-size-max 16GiB""")
    cluster.wait_healthy()

    cluster.start("node-2")
    cluster.start("node-3")
    wait(lambda: len(cluster.status()["nodes"]) == 3)
    cluster.each("""
        chain move 3 1 2 --yes
        chain add-member 1 3 --yes
        controller pause placement""")
    cluster.stop("node-3")
    cluster.wait_event("remove-member", "membership")
    # The death of a chain's only member opens a hold, because no peer confirms it, and an alarm.
    cluster.stop("node-2")
    cluster.wait_event("alarm", "membership")


def write(cluster: OneNode) -> None:
    release = cluster.release
    tokens = create(cluster)
    points = record_node(cluster, tokens["bob"])
    if cluster.engine != "fjall":
        return

    cluster.start("node-1")
    cluster.wait_healthy()
    record_copies(cluster, tokens, points)
    cluster.start("node-1")
    cluster.wait_healthy()
    if release.level >= 4:
        cause_incidents(cluster)
    cluster.record_master("master")
    shutil.copyfile(cluster.dir / "master.backup", release.out / "master.backup")
    release.pack("snapshot-store", cluster.dir / "snapshots")

    if release.level >= 4:
        # Node 2 is still down. The next rollback then also adopts the epoch of this forced thaw.
        cluster.roll_back_master()
        cluster.run("master", "thaw", "--yes")
        cluster.start("node-2")
        cluster.wait_healthy()
        cluster.stop("master-1")
    cluster.roll_back_master()
    wait(lambda: b"alice" in cluster.call("user", "list").stdout)
    cluster.wait_healthy()
    cluster.record_master("master-rolled-back")
