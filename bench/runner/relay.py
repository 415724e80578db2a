"""A TCP relay on loopback that delays data, and loses none."""

import asyncio
import functools
import threading
from asyncio import StreamReader, StreamWriter

from runner.process import Scope, free_address, host_and_port

# The event loop refers to its tasks only weakly, and would drop a half-closed connection.
CONNECTIONS: set[object] = set()


@functools.cache
def event_loop() -> asyncio.AbstractEventLoop:
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, daemon=True).start()
    return loop


class Relay:
    """Forwards `address` to `target`, with `delay_s` each way. A handshake costs `rtt_s` more."""

    def __init__(self, scope: Scope, rtt_s: float = 0) -> None:
        self.address, self.target, self.loop = free_address(), free_address(), event_loop()
        self.delay_s, self.handshake_s = rtt_s / 2, rtt_s
        start = asyncio.start_server(self.accept, *host_and_port(self.address))
        server = asyncio.run_coroutine_threadsafe(start, self.loop).result()
        scope.callback(self.loop.call_soon_threadsafe, server.close)

    async def accept(self, near_in: StreamReader, near_out: StreamWriter) -> None:
        try:
            far_in, far_out = await asyncio.open_connection(*host_and_port(self.target))
        except OSError:
            self.loop.call_later(self.handshake_s, near_out.close)
            return
        both = asyncio.gather(self.carry(near_in, far_out), self.carry(far_in, near_out))
        CONNECTIONS.add(both)
        both.add_done_callback(CONNECTIONS.discard)
        await both

    async def carry(self, reader: StreamReader, writer: StreamWriter) -> None:
        established, due = self.loop.time() + self.handshake_s, 0.0
        while True:
            try:
                data = await reader.read(1 << 16)
            except OSError:
                data = b""
            # Timers with the same deadline could fire out of order.
            due = max(max(self.loop.time(), established) + self.delay_s, due + 1e-6)
            self.loop.call_at(due, deliver, writer, data)
            if not data:
                return


def deliver(writer: StreamWriter, data: bytes) -> None:
    if not data:
        writer.close()
    elif not writer.is_closing():
        writer.write(data)
