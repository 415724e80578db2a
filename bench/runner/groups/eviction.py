"""The hit rate of a prefix that evicts by LRU, against Valkey's allkeys-lru, and its peak size.

A client reads Zipfian keys of ten times the quota through each node in turn, and writes those that
it misses. Valkey gets the same requests, and the memory for as many keys as Catena held on average.
It counts idle time in seconds, which costs it hits in a short run, so exact LRU is shown too.
The first third of the requests warms the cache. A last phase only writes new keys, at full speed.
Use is the number of keys, as a multiple of the quota. The run fails below 0.9 times Valkey's
hit rate, or above 1.2 times the quota.

examples:
  bench/run eviction target/release/catena --valkey valkey-server
  bench/run eviction target/release/catena --shards 8 --ordered
"""

import itertools
import random
import socket
import statistics
import time
from argparse import Namespace
from collections import OrderedDict
from collections.abc import Callable, Sequence

from runner.arguments import Parser, executable
from runner.cluster import Cluster, dev
from runner.process import TIMEOUT_S, BenchError, Process, Scope, host_and_port, sleep
from runner.report import Rows, note, rounded
from runner.systems import start_resp

PREFIX = "resp/0/"
KEY_DIGITS = 9
ZIPF_EXPONENT = 0.99
PIPELINE = 200
HIT_RATIO_MIN = 0.9
USE_MAX = 1.2


def add_flags(parser: Parser) -> None:
    parser.add_argument("--valkey", type=executable, default="valkey-server", metavar="BINARY")
    parser.add_argument("--ordered", action="store_true", help="put the hot keys side by side")
    parser.number("--quota-mib", 8, "the quota")
    parser.number("--value-bytes", 1000, "size of a value")
    parser.number("--requests", 300_000, "reads", least=30 * PIPELINE)
    parser.number("--shards", 1, "shards of the prefix")


class Connection:
    def __init__(self, scope: Scope, address: str, value: str) -> None:
        self.value = value
        self.stream = scope.enter_context(
            socket.create_connection(host_and_port(address), TIMEOUT_S)
        )
        self.replies = scope.enter_context(self.stream.makefile("rb"))

    def send(self, commands: Sequence[Sequence[str]]) -> None:
        def encode(words: Sequence[str]) -> str:
            return f"*{len(words)}\r\n" + "".join(f"${len(word)}\r\n{word}\r\n" for word in words)

        self.stream.sendall("".join(map(encode, commands)).encode())

    def reply(self) -> str:
        """Returns the next reply, which is empty for a missing key."""
        line = self.replies.readline().decode().strip()
        if line[:1] in ("", "-"):
            raise BenchError(f"a command failed: {line or 'the server closed the connection'}")
        if line.startswith("$"):
            return "" if line == "$-1" else self.replies.read(int(line[1:]) + 2).decode()
        return line[1:]

    def call(self, *commands: Sequence[str]) -> list[str]:
        self.send(commands)
        return [self.reply() for _ in commands]

    def read_through(self, keys: Sequence[str]) -> int:
        """Reads the keys, writes the missing ones, and returns the number of hits."""
        found = self.call(*(("GET", key) for key in keys))
        missed = [key for key, value in zip(keys, found, strict=True) if not value]
        self.call(*(("SET", key, self.value) for key in missed))
        return len(keys) - len(missed)

    def key_count(self) -> int:
        return int(self.call(["DBSIZE"])[0])

    def used_memory(self) -> int:
        return int(self.call(["INFO", "memory"])[0].split("used_memory:")[1].split()[0])


def name(number: int) -> str:
    return f"{number:0{KEY_DIGITS}}"


def hit_rate(
    connections: list[Connection], requests: list[str], key_count: Callable[[], int]
) -> tuple[float, list[int]]:
    """Returns the hit rate after the warm-up, and samples of the number of keys."""
    hits, reads = 0, 0
    counts: list[int] = []
    for turn, first in enumerate(range(0, len(requests), PIPELINE)):
        sleep(0)
        keys = requests[first : first + PIPELINE]
        found = connections[turn % len(connections)].read_through(keys)
        count = [key_count()] if turn % 10 == 0 else []
        if 3 * first >= len(requests):
            hits, reads, counts = hits + found, reads + len(keys), counts + count
    return hits / reads, counts


def flood(cluster: Cluster, writers: list[Connection], numbers: range) -> tuple[float, int]:
    """Writes new keys through all nodes at once. Returns the rate, and the most keys seen."""

    # DBSIZE reads one shard after another, and would count both a key and the one it evicts.
    def start_count() -> Process:
        return cluster.start("scan", prefix=PREFIX, keys_only=True, snapshot=True)

    began, counts = time.monotonic(), [start_count()]
    for first in numbers[:: PIPELINE * len(writers)]:
        sleep(0)
        keys = map(name, itertools.count(first))
        for writer in writers:
            writer.send([("SET", next(keys), writer.value) for _ in range(PIPELINE)])
        if counts[-1].poll() is not None:
            counts.append(start_count())
        for writer in writers * PIPELINE:
            writer.reply()
    rate = len(numbers) / (time.monotonic() - began)
    return rate, max(sum("key" in line for line in count.lines()) for count in counts)


def valkey_hit_rate(
    binary: str, requests: list[str], value: str, keys: int
) -> tuple[float, list[int]]:
    with Scope() as scope:
        words = ["--save", "", "--maxmemory-policy", "allkeys-lru"]
        server = start_resp(scope, "Valkey", binary, "Ready to accept connections", *words)
        valkey = Connection(scope, server.endpoints[0], value)

        def fit_memory() -> int:
            """Steers the limit, which also covers the server's own memory, toward `keys` keys."""
            count = valkey.key_count()
            limit = valkey.used_memory() + (keys - count) * len(value)
            valkey.call(["CONFIG", "SET", "maxmemory", str(limit)])
            return count

        return hit_rate([valkey], requests, fit_memory)


def exact_hit_rate(requests: list[str], keys: int) -> float:
    cache: OrderedDict[str, None] = OrderedDict()
    hits: list[bool] = []
    for first in range(0, len(requests), PIPELINE):
        pipeline = requests[first : first + PIPELINE]
        hits += [key in cache for key in pipeline]
        for key in pipeline:
            cache[key] = cache.pop(key, None)
        while len(cache) > keys:
            cache.popitem(last=False)
    return statistics.fmean(hits[len(hits) // 3 :])


def connect(cluster: Cluster, value: str) -> list[Connection]:
    return [Connection(cluster, address, value) for address in cluster.ready()["resp_endpoints"]]


def run(args: Namespace) -> Rows:
    rng = random.Random(1)
    value = rng.randbytes(args.value_bytes).hex()[: args.value_bytes]
    capacity = (args.quota_mib << 20) // (len(PREFIX) + KEY_DIGITS + len(value))
    keys = [name(number) for number in range(10 * capacity)]
    splits = [PREFIX + keys[len(keys) * shard // args.shards] for shard in range(1, args.shards)]
    if not args.ordered:
        rng.shuffle(keys)
    weights = [(rank + 1) ** -ZIPF_EXPONENT for rank in range(len(keys))]
    requests = rng.choices(keys, weights, k=args.requests)
    with dev(args.binary, split_keys=",".join(splits) or None) as cluster:
        cluster.run("quota", "set", PREFIX, bytes=f"{args.quota_mib}MiB", evict="lru")
        nodes = connect(cluster, value)
        rate, counts = hit_rate(nodes, requests, nodes[0].key_count)
        note(f"Catena: hit rate {rate:.3f}")
        writers = [writer for _ in range(4) for writer in connect(cluster, value)]
        puts_per_s, peak = flood(cluster, writers, range(len(keys), len(keys) + 5 * capacity))
    held = round(statistics.mean(counts))
    valkey_rate, valkey_counts = valkey_hit_rate(args.valkey, requests, value, held)
    yield {
        "keys": held,
        "valkey_keys": round(statistics.mean(valkey_counts)),
        "hit_percent": rounded(100 * rate, False),
        "valkey_hit_percent": rounded(100 * valkey_rate, True),
        "exact_lru_percent": rounded(100 * exact_hit_rate(requests, held), True),
        "ratio": rounded(rate / valkey_rate, False),
        "least_use": rounded(min(counts) / capacity, False),
        "peak_use": rounded(max(counts) / capacity, True),
        "flood_peak_use": rounded(peak / capacity, True),
        "flood_puts_per_s": round(puts_per_s),
    }
    if rate < HIT_RATIO_MIN * valkey_rate or max(peak, *counts) > USE_MAX * capacity:
        raise BenchError(f"the ratio is below {HIT_RATIO_MIN}, or a peak use is above {USE_MAX}")
