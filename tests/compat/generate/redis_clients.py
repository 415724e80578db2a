"""A Redis client that sends each command to Catena and to Redis, and compares the replies."""

import socket
import subprocess
import zlib
from pathlib import Path
from typing import Any

from cluster import Json, wait

# Each character of a string stands for one byte.
ENCODING = "latin-1"
# `../redis_replies.rs` also compares longer strings by their checksums.
SHOWN_BYTES_MAX = 80
# Commands whose replies have no defined order.
UNORDERED = ("HKEYS", "KEYS", "SMEMBERS")
# Fields of `XINFO STREAM` that describe a server's data structure or come from its clock.
SERVER_FIELDS = ("radix-tree-keys", "radix-tree-nodes", "seen-time", "active-time")
# Any larger number in the reply of `XINFO STREAM` is a Unix time in milliseconds.
COUNT_MAX = 10**12
HOUR_S = 3600

Word = str | int | float


class Refused(Exception):
    """An error reply."""


class Connection:
    """A connection in RESP2."""

    def __init__(self, stream: socket.socket) -> None:
        self.stream = stream
        self.replies = stream.makefile("rb")

    def call(self, *words: Word) -> Any:
        encoded = [str(word).encode(ENCODING) for word in words]
        bulks = b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in encoded)
        self.stream.sendall(b"*%d\r\n%b" % (len(encoded), bulks))
        return self.read()

    def read(self) -> Any:
        line = self.replies.readline().decode(ENCODING)
        kind, text = line[0], line[1:-2]
        match kind:
            case "-":
                raise Refused(text)
            case "+":
                return text
            case ":":
                return int(text)
            case _ if text == "-1":
                return None
            case "$":
                return self.replies.read(int(text) + 2)[:-2].decode(ENCODING)
            case _:
                return [self.read() for _ in range(int(text))]


def shown(reply: Any) -> Any:
    """Replaces each long string by its checksum."""
    if isinstance(reply, list):
        return [shown(item) for item in reply]
    if isinstance(reply, str) and len(reply) > SHOWN_BYTES_MAX:
        return {"crc32": zlib.crc32(reply.encode(ENCODING))}
    return reply


def without_server_fields(reply: Any) -> Any:
    """Returns the part of a reply to `XINFO STREAM` that only the writes determine."""
    if not isinstance(reply, list):
        return None if isinstance(reply, int) and reply > COUNT_MAX else reply
    named = [at for at, item in enumerate(reply) if item in SERVER_FIELDS]
    dropped = {*named, *(at + 1 for at in named)}
    return [without_server_fields(item) for at, item in enumerate(reply) if at not in dropped]


def comparable(command: Word, reply: Any) -> Any:
    if command in UNORDERED:
        return sorted(reply)
    if command == "TTL" and reply > 0:
        return round(reply / HOUR_S) * HOUR_S
    return reply


class CheckedClient:
    """A client of Catena whose replies must equal those of a private `redis-server`."""

    def __init__(self, directory: Path) -> None:
        path = directory / "redis.socket"
        command = ["redis-server", "--port", "0", "--unixsocket", str(path), "--save", ""]
        self.server = subprocess.Popen(command, cwd=directory, stdout=subprocess.DEVNULL)
        stream = socket.socket(socket.AF_UNIX)
        wait(lambda: stream.connect_ex(str(path)) == 0)
        self.redis = Connection(stream)
        self.catena: Connection | None = None
        # The commands so far, each with Catena's reply.
        self.transcript: list[Json] = []

    def connect(self, host: str, port: int, user: str, password: str) -> None:
        """Logs in to a node once it serves, selects database 0, and starts a new transcript."""

        def is_serving() -> bool:
            try:
                self.catena = Connection(socket.create_connection((host, port), timeout=60))
                self.catena.call("AUTH", user, password)
                self.catena.call("DBSIZE")
            except (ConnectionError, Refused):
                return False
            return True

        wait(is_serving)
        self.redis.call("SELECT", 0)
        self.transcript = []

    def call(self, *words: Word) -> Any:
        """Returns Catena's reply. Redis does not get a command that Catena has refused."""
        assert self.catena
        found = comparable(words[0], self.catena.call(*words))
        expected = comparable(words[0], self.redis.call(*words))
        if words[0] == "XINFO":
            assert without_server_fields(found) == without_server_fields(expected), words
        else:
            assert found == expected, (shown(list(words)), shown(found), shown(expected))
        self.transcript.append({"command": list(map(str, words)), "reply": shown(found)})
        return found

    def each(self, commands: str) -> None:
        for command in commands.strip().splitlines():
            self.call(*command.split())
