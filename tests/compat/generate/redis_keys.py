"""The Redis keys of the fixtures: collections of each type, in each of their stored forms."""

from redis_clients import CheckedClient

TYPES = ("hash", "list", "set", "zset", "stream")
# A header holds up to 256 elements in 7 KiB, or 16 in 32 KiB. Beyond that, each gets a row.
LARGE = 300
# The key of a row holds only the first 1 KiB of a name.
STEM = "n" * 1024
DAY_S = 86_400


def add(client: CheckedClient, kind: str, key: str, names: list[str]) -> None:
    """Adds an element for each name."""
    numbered = list(enumerate(names, start=1))
    match kind:
        case "hash":
            client.call("HSET", key, *(word for no, name in numbered for word in (name, no)))
        case "list":
            client.call("RPUSH", key, *names)
        case "set":
            client.call("SADD", key, *names)
        case "zset":
            # Some scores are negative, and some are equal.
            pairs = ((str((no // 2 - 2) * 0.25), name) for no, name in numbered)
            client.call("ZADD", key, *(word for pair in pairs for word in pair))
        case "stream":
            client.call("MULTI")
            for no, name in numbered:
                client.call("XADD", key, f"{no}-{no % 3}", "name", name, "number", no)
            client.call("EXEC")


def change(client: CheckedClient, kind: str, key: str) -> None:
    """Removes and replaces some of the elements `e0` to `e5`, and adds others."""
    commands = {
        "hash": """
            HDEL {key} e0 e3
            HINCRBY {key} e1 40
            HSET {key} added 1""",
        "list": """
            LPOP {key} 2
            LPUSH {key} urgent
            LSET {key} 1 replaced
            LINSERT {key} BEFORE e4 inserted
            LREM {key} 1 e3""",
        "set": """
            SREM {key} e0 e3
            SADD {key} added""",
        "zset": """
            ZPOPMIN {key} 2
            ZADD {key} -inf urgent +inf last
            ZINCRBY {key} 1000.5 e4""",
        "stream": """
            XGROUP CREATE {key} workers 0
            XGROUP CREATE {key} idle $
            XGROUP CREATECONSUMER {key} idle nobody
            XREADGROUP GROUP workers first COUNT 4 STREAMS {key} >
            XREADGROUP GROUP workers second COUNT 1 STREAMS {key} >
            XACK {key} workers 2-2
            XCLAIM {key} workers second 0 3-0
            XDEL {key} 4-1
            XTRIM {key} MINID 2""",
    }
    client.each(commands[kind].format(key=key))


def write(client: CheckedClient, prefix: str) -> None:
    """Writes a collection of each type and form, whose key is like `PREFIX:hash:small`."""
    plain = [f"e{no}" for no in range(LARGE)]
    unusual = ["", "\x00\xff\r\n"]
    long = [STEM, STEM + "b", STEM + "a", STEM + "c" * 500]
    forms = {
        "small": plain[:6] + unusual,
        "small-long-names": plain[:6] + long,
        "large": plain + unusual,
        "large-long-names": plain + long,
    }
    for kind in TYPES:
        for form, names in forms.items():
            key = f"{prefix}:{kind}:{form}"
            add(client, kind, key, names)
            change(client, kind, key)
    client.call("RPUSH", f"{prefix}:list:small-wide", *(letter * 7000 for letter in "abcd"))
    client.call("HSET", f"{prefix}:hash:large-wide", "one", "w" * 40_000)
    add(client, "list", f"{prefix}:list:shrunk", plain)
    client.each(f"""
        LTRIM {prefix}:list:shrunk 100 102
        COPY {prefix}:zset:large {prefix}:zset:copied
        XGROUP CREATE {prefix}:stream:empty workers $ MKSTREAM
        EXPIRE {prefix}:hash:small {30 * DAY_S}
        EXPIRE {prefix}:set:large {40 * DAY_S}
        SET {prefix}:string text""")


def read_all(client: CheckedClient) -> None:
    """Reads every key of the selected database, both in order and by the names of its elements."""
    for key in client.call("KEYS", "*"):
        client.call("TTL", key)
        match client.call("TYPE", key):
            case "string":
                client.call("GET", key)
            case "hash":
                client.call("HLEN", key)
                client.call("HMGET", key, *client.call("HKEYS", key))
            case "list":
                client.call("LLEN", key)
                client.call("LRANGE", key, 0, -1)
            case "set":
                client.call("SCARD", key)
                client.call("SMISMEMBER", key, *client.call("SMEMBERS", key))
            case "zset":
                client.call("ZCARD", key)
                members = client.call("ZRANGE", key, 0, -1, "WITHSCORES")[::2]
                client.call("ZMSCORE", key, *members)
            case _:
                client.call("XINFO", "STREAM", key, "FULL", "COUNT", 0)


def continue_writing(client: CheckedClient, prefix: str) -> None:
    """Changes the collections of `write`, with replies that depend on what is stored."""
    for form in ("small", "large-long-names"):
        key = {kind: f"{prefix}:{kind}:{form}" for kind in TYPES}
        client.each(f"""
            HINCRBY {key["hash"]} e1 1
            LPUSH {key["list"]} first
            LPOP {key["list"]} 3
            RPOP {key["list"]}
            SADD {key["set"]} e0 e1
            ZPOPMIN {key["zset"]} 2
            ZPOPMAX {key["zset"]} 2
            XREADGROUP GROUP workers third COUNT 1 STREAMS {key["stream"]} >
            XACK {key["stream"]} workers 2-2 3-0
            XPENDING {key["stream"]} workers""")
