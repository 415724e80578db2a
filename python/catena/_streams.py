"""The iterators of scans, watches and observers."""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Callable
from datetime import timedelta
from enum import Enum
from typing import Any, Generic, Self, TypeVar

from catena._modes import Asyncio, Base, Blocking, finish, operation
from catena._native import Call, Pages
from catena._values import Event, Seconds, Version
from catena.errors import InvalidError, UnavailableError

T = TypeVar("T")
LOG = logging.getLogger("catena")


class Nothing(Enum):
    """The reasons for the lack of an item. `None` is an item, which an observer yields."""

    YET = 0
    MORE = 1


class BaseStream(Base, Generic[T]):
    def __init__(
        self,
        client: object,
        pages: Pages[list[Any]] | Callable[[], Call[Pages[list[Any]]]],
        convert: Callable[[Any], T | Nothing],
        is_endless: bool,
    ) -> None:
        """Takes the pages, or a function that requests them. It keeps the client open."""
        self._client, self._pages = client, pages
        self._convert, self._is_endless = convert, is_endless
        self._items: deque[Any] = deque()
        self._is_closed = False

    async def _next(self, deadline: float | None = None) -> T | Nothing:
        """Returns the next item, or nothing at the end or after the deadline."""
        while not self._is_closed:
            if self._items:
                if (item := self._convert(self._items.popleft())) is not Nothing.YET:
                    return item
                continue
            try:
                if callable(self._pages):
                    pages = await self._run(self._pages())
                    self._pages = pages if callable(self._pages) else self._pages
                    continue
                timeout = None if deadline is None else max(deadline - time.monotonic(), 0)
                if not (page := await self._run(self._pages.next(timeout))):
                    return Nothing.MORE if page is None else Nothing.YET
                self._items.extend(page)
            except UnavailableError as error:
                if not self._is_endless:
                    raise
                LOG.warning("waiting for the cluster: %s", error)
        return Nothing.MORE

    def close(self) -> None:
        """Ends the iteration, also in another thread or task. It does not wait."""
        self._is_closed = True
        if not callable(self._pages):
            self._pages.close()

    async def _exit(self, has_raised: bool) -> None:
        self.close()


class Stream(BaseStream[T], Blocking):
    """An iterator for one reader at a time. After an error, it continues where it was."""

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        if isinstance(item := finish(self._next()), Nothing):
            raise StopIteration
        return item


class AsyncStream(BaseStream[T], Asyncio):
    """A `Stream` for `async for`. A canceled wait loses no item."""

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        if isinstance(item := await self._next(), Nothing):
            raise StopAsyncIteration
        return item


class Position:
    """The token of a watch. It is separate, so that no cycle keeps a dropped watch running."""

    def __init__(self, token: str) -> None:
        self.token = token

    def advance(self, item: tuple[Any, str | None]) -> Event | Nothing:
        fields, token = item
        self.token = token or self.token
        if fields is None:
            return Nothing.YET
        kind, key, value, version, previous, is_previous_known = fields
        return Event(kind, key, value, Version(version), previous, is_previous_known)


class BaseWatch(BaseStream[Event]):
    def __init__(self, client: object, pages: Pages[list[Any]], token: str) -> None:
        self._position = Position(token)
        super().__init__(client, pages, self._position.advance, is_endless=True)

    @property
    def token(self) -> str:
        """The position after the events returned so far, for `resume`.

        The events of one batch are passed together, when the last of them is returned.
        """
        return self._position.token

    @operation
    async def next(self, timeout: Seconds | None = None) -> Event | None:
        """Returns the next event, or `None` after the timeout."""
        seconds = timeout.total_seconds() if isinstance(timeout, timedelta) else timeout
        event = await self._next(None if seconds is None else time.monotonic() + seconds)
        if event is Nothing.MORE:
            raise InvalidError("the watch is closed", "invalid")
        return None if event is Nothing.YET else event


class Watch(BaseWatch, Stream[Event]):
    """The events of `Client.watch`, until it or the client is closed."""


class AsyncWatch(BaseWatch, AsyncStream[Event]):
    """The events of `AsyncClient.watch`, until it or the client is closed."""
