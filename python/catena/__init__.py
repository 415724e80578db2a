"""The client of Catena, a distributed key-value store.

    import catena

    with catena.Client("127.0.0.1:7401") as db:
        db.put("greeting", "hello", ttl=60)
        print(db.get("greeting"))

`AsyncClient` has the same methods for asyncio.
"""

import pkgutil

from catena import _native
from catena._client import AsyncClient, Client
from catena._lock import AsyncLock, Lock
from catena._streams import AsyncStream, AsyncWatch, Stream, Watch
from catena._transaction import AsyncTransaction, Transaction
from catena._values import (
    Batch,
    BatchResult,
    Consistency,
    Data,
    Event,
    Expected,
    Leader,
    Row,
    Seconds,
    Stale,
    Version,
)
from catena.errors import (
    CatenaError,
    FailedError,
    InvalidError,
    LockLostError,
    LockTimeoutError,
    PositionLostError,
    QuotaExceededError,
    SecurityError,
    UnavailableError,
    UnknownOutcomeError,
)

__all__ = [
    "AsyncClient",
    "AsyncLock",
    "AsyncStream",
    "AsyncTransaction",
    "AsyncWatch",
    "Batch",
    "BatchResult",
    "CatenaError",
    "Client",
    "Consistency",
    "Data",
    "Event",
    "Expected",
    "FailedError",
    "InvalidError",
    "Leader",
    "Lock",
    "LockLostError",
    "LockTimeoutError",
    "PositionLostError",
    "QuotaExceededError",
    "Row",
    "Seconds",
    "SecurityError",
    "Stale",
    "Stream",
    "Transaction",
    "UnavailableError",
    "UnknownOutcomeError",
    "Version",
    "Watch",
]
__version__ = _native.VERSION
# gRPC stubs that a program has generated are the package `catena.v1`, in another directory.
__path__ = pkgutil.extend_path(__path__, __name__)
