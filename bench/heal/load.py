"""A steady write load that records the time of each acknowledgment."""

import asyncio
import bisect
import itertools
from typing import Self

from clusters import Cluster, Host

WRITERS = 8
PAUSE_S = 0.02


class Load:
    def __init__(self, cluster: Cluster, hosts: list[Host]) -> None:
        self.cluster, self.hosts = cluster, hosts
        self.acknowledged: list[float] = []
        self.errors = 0
        self.writers: list[asyncio.Task[None]] = []

    async def __aenter__(self) -> Self:
        for number in range(WRITERS):
            self.writers.append(asyncio.create_task(self.write(number)))
        return self

    async def __aexit__(self, *_: object) -> None:
        for writer in self.writers:
            writer.cancel()
        await asyncio.wait(self.writers)

    async def write(self, number: int) -> None:
        port = self.hosts[number % len(self.hosts)].client_port
        while True:
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            try:
                while await self.cluster.put(reader, writer, f"key{number}"):
                    self.acknowledged.append(self.now())
                    await asyncio.sleep(PAUSE_S)
                self.errors += 1
            except (OSError, EOFError):
                self.errors += 1
            finally:
                writer.close()
            await asyncio.sleep(PAUSE_S)

    def now(self) -> float:
        return asyncio.get_running_loop().time()

    def since(self, time: float) -> list[float]:
        return self.acknowledged[bisect.bisect(self.acknowledged, time) :]

    def count_since(self, time: float) -> int:
        return len(self.since(time))

    def longest_gap_since(self, time: float) -> float:
        times = [time, *self.since(time), self.now()]
        return max(later - earlier for earlier, later in itertools.pairwise(times))
