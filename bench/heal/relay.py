"""A TCP relay on loopback whose delay can be changed."""

import asyncio
import contextlib


class Relay:
    def __init__(self, port: int, target_port: int) -> None:
        self.port, self.target_port = port, target_port
        self.delay_s = 0.0
        self.server: asyncio.Server | None = None

    async def start(self) -> None:
        self.server = await asyncio.start_server(self.accept, "127.0.0.1", self.port)

    def close(self) -> None:
        if self.server:
            self.server.close()

    async def delay(self, seconds: float) -> None:
        """Both stores send each direction on a connection of its own, so only one is delayed."""
        self.delay_s = seconds

    async def accept(self, near_in: asyncio.StreamReader, near_out: asyncio.StreamWriter) -> None:
        try:
            far_in, far_out = await asyncio.open_connection("127.0.0.1", self.target_port)
        except OSError:
            near_out.close()
            return
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.gather(self.carry(near_in, far_out), self.carry(far_in, near_out))

    async def carry(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        loop, due = asyncio.get_running_loop(), 0.0
        while True:
            try:
                data = await reader.read(1 << 16)
            except OSError:
                data = b""
            due = max(loop.time() + self.delay_s, due + 1e-6)
            loop.call_at(due, deliver, writer, data)
            if not data:
                return


def deliver(writer: asyncio.StreamWriter, data: bytes) -> None:
    if not data:
        writer.close()
    elif not writer.is_closing():
        writer.write(data)
