"""The handle through which the function of `transact` reads and writes."""

from collections.abc import Iterable

from catena import _native
from catena._modes import Asyncio, Base, Blocking, operation
from catena._values import Data, Row, Seconds, key_list, row


class BaseTransaction(Base):
    def __init__(self, native: _native.Transaction) -> None:
        self._native = native

    @operation
    async def get(self, key: Data) -> bytes | None:
        """Returns a key's value, or `None` if it does not exist."""
        return (await self._run(self._native.get_many([key])))[0]

    @operation
    async def get_many(self, keys: Iterable[Data]) -> list[bytes | None]:
        """Reads several keys concurrently, and returns their values in order."""
        return await self._run(self._native.get_many(key_list(keys)))

    @operation
    async def scan(
        self,
        prefix: Data = b"",
        *,
        start: Data = b"",
        end: Data | None = None,
        limit: int | None = None,
        reverse: bool = False,
    ) -> list[Row]:
        """Returns up to 10,000 rows. A write to any key that it has passed is a conflict."""
        rows = await self._run(self._native.scan((prefix, start, end, limit, reverse)))
        return [row(fields) for fields in rows]

    def put(self, key: Data, value: Data, *, ttl: Seconds | None = None) -> None:
        """Sets a key's value and TTL at the commit. It sends nothing, so it is never awaited."""
        self._native.put(key, value, ttl)

    def delete(self, key: Data) -> None:
        """Deletes a key at the commit. It sends nothing, so it is never awaited."""
        self._native.delete(key)


class Transaction(BaseTransaction, Blocking):
    """One run of the function of `Client.transact`. Its reads see its own writes."""


class AsyncTransaction(BaseTransaction, Asyncio):
    """One run of the function of `AsyncClient.transact`. Its reads see its own writes."""
