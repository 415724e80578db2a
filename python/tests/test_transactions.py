"""`transact`, whose function runs in Python between the SDK's steps."""

import asyncio
from typing import Any

import pytest
from catena import AsyncClient, AsyncTransaction, Client, Transaction


def test_a_transaction_sees_its_writes_and_commits_them_together(blocking: Client) -> None:
    def rename(tx: Transaction, old: str, *, new: str) -> list[bytes]:
        tx.put(new, tx.get(old) or b"", ttl=600)
        tx.delete(old)
        assert blocking.get_many([old, new]) == [b"v", None]
        assert tx.get_many([old, new]) == [None, b"v"]
        return [row.key for row in tx.scan()]

    blocking.put("a", "v")
    assert blocking.transact(rename, "a", new="z") == [b"z"]
    assert [(row.key, row.ttl is None) for row in blocking.scan()] == [(b"z", False)]


@pytest.mark.parametrize("error", [KeyError, KeyboardInterrupt])
def test_an_exception_discards_the_writes(blocking: Client, error: type[BaseException]) -> None:
    def fail(tx: Transaction) -> None:
        tx.put("k", tx.get("other") or "v")
        raise error

    with pytest.raises(error):
        blocking.transact(fail)
    assert blocking.get("k") is None


def test_the_exception_of_a_run_with_outdated_reads_is_discarded(blocking: Client) -> None:
    def check(tx: Transaction) -> bool:
        first = tx.get("a")
        if first is None:
            blocking.put("a", "v")
            blocking.put("z", "v")
        if tx.get("z") != first:
            raise ValueError("the keys differ")
        return True

    assert blocking.transact(check)


def test_a_function_whose_writes_would_be_lost_is_refused(blocking: Client) -> None:
    async def coroutine(tx: Any) -> None:
        tx.put("k", "v")

    def generator(tx: Transaction) -> Any:
        yield tx.put("k", "v")  # type: ignore[func-returns-value]

    for function in coroutine, generator:
        with pytest.raises(TypeError, match="plain function"):
            _ = blocking.transact(function)
    with pytest.raises(RuntimeError, match="has ended"):
        blocking.transact(lambda tx: tx).put("k", "v")


def test_concurrent_tasks_lose_no_update(aio: AsyncClient) -> None:
    async def count(tx: AsyncTransaction) -> int:
        number = int(await tx.get("n") or 0) + 1
        tx.put("n", str(number))
        return number

    async def main() -> list[int]:
        return await asyncio.gather(*(aio.transact(count) for _ in range(64)))

    assert sorted(asyncio.run(main())) == list(range(1, 65))


def test_a_canceled_transaction_writes_nothing(aio: AsyncClient) -> None:
    async def stall(tx: AsyncTransaction, timeout: asyncio.Timeout) -> None:
        tx.put("k", "v")
        timeout.reschedule(0)
        await asyncio.Event().wait()

    async def main() -> bytes | None:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(None) as timeout:
                await aio.transact(stall, timeout)
        await aio.put("later", "v")
        return await aio.get("k")

    assert asyncio.run(main()) is None
