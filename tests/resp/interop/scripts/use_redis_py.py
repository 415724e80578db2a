"""Uses redis-py against two nodes: use_redis_py.py PORT PORT PROTOCOL."""

import asyncio
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis
import redis.asyncio
from redis.exceptions import LockNotOwnedError

ports, protocol = [int(port) for port in sys.argv[1:3]], int(sys.argv[3])
a, b = (redis.Redis("127.0.0.1", port, db=protocol, protocol=protocol) for port in ports)


def on_both_nodes(work, threads=4):
    with ThreadPoolExecutor(threads) as pool:
        list(pool.map(work, [a, b] * (threads // 2)))


# Strings, counters and TTLs.
assert a.set(b"k\x00\xff", b"\r\n\x00", ex=600)
assert b.get(b"k\x00\xff") == b"\r\n\x00"
assert 500 < b.ttl(b"k\x00\xff") <= 600
assert b.set(b"k\x00\xff", "other", nx=True) is None
assert a.incrbyfloat("float", 1.5) == 1.5
assert a.mset({f"scan:{i}": i for i in range(50)})
assert sorted(b.scan_iter("scan:*", count=7)) == sorted(b"scan:%d" % i for i in range(50))
assert a.info()["redis_version"].startswith("7.")

# A pipeline takes effect in order, and one error does not stop it.
pipeline = a.pipeline(transaction=False)
for _ in range(200):
    pipeline.incr("ordered").get("ordered")
replies = pipeline.incr("float").get("ordered").execute(raise_on_error=False)
assert replies[:400] == [reply for i in range(1, 201) for reply in (i, b"%d" % i)]
assert isinstance(replies[400], redis.ResponseError) and replies[401] == b"200"

# A write through another node aborts a transaction.
assert a.pipeline().set("from", 100).set("to", 0).mget("from", "to").execute()[2] == [b"100", b"0"]
with a.pipeline() as pipeline, pytest.raises(redis.WatchError):
    pipeline.watch("from")
    b.set("from", 40)
    pipeline.multi()
    pipeline.set("to", "lost").execute()
assert b.mget("from", "to") == [b"40", b"0"]


def transfer(pipeline):
    source, target = (int(value) for value in pipeline.mget("from", "to"))
    pipeline.multi()
    pipeline.set("from", source - 1).set("to", target + 1)


on_both_nodes(lambda client: [client.transaction(transfer, "from", "to") for _ in range(5)])
assert a.mget("from", "to") == [b"20", b"20"]

# A lock excludes clients of other nodes, and only its owner releases it.
lock = a.lock("lock", timeout=600)
assert lock.acquire(blocking=False)
assert not b.lock("lock").acquire(blocking=False)
assert lock.extend(600) and b.pttl("lock") > 600_000
assert lock.reacquire() and b.pttl("lock") <= 600_000
b.set("lock", "another owner", px=50)
with pytest.raises(LockNotOwnedError):
    lock.release()


def count_under_lock(client):
    for _ in range(5):
        with client.lock("lock", timeout=600, sleep=0.005):
            client.set("guarded", int(client.get("guarded") or 0) + 1)


on_both_nodes(count_under_lock)
assert b.get("guarded") == b"20"


async def count_concurrently():
    async with redis.asyncio.Redis(
        host="127.0.0.1", port=ports[1], db=protocol, protocol=protocol
    ) as client:
        return await asyncio.gather(*(client.incr("async") for _ in range(20)))


assert sorted(asyncio.run(count_concurrently())) == list(range(1, 21))
print("ok")
