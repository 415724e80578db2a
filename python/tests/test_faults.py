"""Outcomes, money and watches while nodes are killed and frozen, and a shard is split."""

import asyncio
import contextlib
import os
import random
import shutil
import signal
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import catena
import pytest
from harness import PATIENCE, Cluster, dev, frozen, python, wait_until

ACCOUNTS = ["account/1", "account/2", "savings/1", "savings/2"]
OPENING_BALANCE = 1000


def test_an_outage_fails_reads_leaves_writes_unknown_and_only_delays_watches(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with dev(tmp_path, "--masters 0 --nodes 1") as cluster:
        patient = catena.Client(cluster.endpoints, timeout=PATIENCE)
        db = catena.Client(cluster.endpoints, timeout=2)
        patient.put("k", "1")
        db.put("k", "1")
        watch, scan = db.watch("done"), db.scan("k")
        with ThreadPoolExecutor() as threads, watch:
            event = threads.submit(watch.next)
            with frozen(cluster.ready["nodes"][0]["pid"]):
                with pytest.raises(catena.UnknownOutcomeError) as raised:
                    db.increment("k")
                assert not isinstance(raised.value, catena.FailedError)
                with pytest.raises(catena.UnavailableError):
                    next(scan)
                wait_until(lambda: "waiting for the cluster" in caplog.text)
            patient.put("done", "v")
            assert event.result(PATIENCE)
        assert next(scan).value in (b"1", b"2")


class Bank:
    """Transfers that each leave a receipt, and the outcome that the client reported for each."""

    def __init__(self) -> None:
        self.confirmed: set[bytes] = set()
        self.unknown: set[bytes] = set()
        self.is_open = True

    def orders(self) -> Iterator[tuple[str, str, bytes]]:
        while self.is_open:
            source, target = random.sample(ACCOUNTS, 2)
            yield source, target, f"receipt/{source} {target} {os.urandom(8).hex()}".encode()

    def record(self, receipt: bytes, error: catena.CatenaError | None) -> None:
        if error is None:
            self.confirmed.add(receipt)
        elif isinstance(error, catena.UnknownOutcomeError):
            self.unknown.add(receipt)
        elif not isinstance(error, catena.UnavailableError):
            raise error

    def transact(self, db: catena.Client) -> None:
        def transfer(tx: catena.Transaction, source: str, target: str, receipt: bytes) -> None:
            tx.put(source, str(int(tx.get(source) or 0) - 1))
            tx.put(target, str(int(tx.get(target) or 0) + 1))
            tx.put(receipt, str(int(tx.get(receipt) or 0) + 1))

        for order in self.orders():
            try:
                db.transact(transfer, *order)
                self.record(order[2], None)
            except catena.CatenaError as error:
                self.record(order[2], error)

    async def send_concurrently(self, db: catena.AsyncClient) -> None:
        # With many in flight, a fault meets some that are executed but not yet confirmed.
        await asyncio.gather(*(self.send_batches(db) for _ in range(32)))

    async def send_batches(self, db: catena.AsyncClient) -> None:
        # No condition protects these from a second execution.
        for source, target, receipt in self.orders():
            try:
                batch = catena.Batch().increment(source, -1).increment(target).increment(receipt)
                await db.batch(batch)
                self.record(receipt, None)
            except catena.CatenaError as error:
                self.record(receipt, error)

    def wait_for_transfers(self) -> None:
        goal = len(self.confirmed) + 100
        wait_until(lambda: len(self.confirmed) >= goal)


def harm(cluster: Cluster, bank: Bank) -> None:
    for shard, position, is_kill in (0, 0, True), (1, 0, False), (1, -1, True), (0, -1, False):
        victim = cluster.chains()[shard][position]
        bank.wait_for_transfers()
        if is_kill:
            os.kill(victim, signal.SIGKILL)
            bank.wait_for_transfers()
            wait_until(lambda pid=victim: not Path(f"/proc/{pid}").exists())  # type: ignore[misc]
        else:
            with frozen(victim):
                bank.wait_for_transfers()
    cluster.chains()
    assert "error" not in cluster.cli("chain", "split", "1", "--at", ACCOUNTS[1])
    bank.wait_for_transfers()


@pytest.mark.timeout(10 * PATIENCE)
def test_a_bank_moves_money_once_for_each_confirmation(tmp_path: Path) -> None:
    with dev(tmp_path, "--masters 1 --split-keys m --supervise") as cluster:
        bank, auditor = Bank(), catena.Client(cluster.endpoints, timeout=PATIENCE)
        db, aio = catena.Client(cluster.endpoints), catena.AsyncClient(cluster.endpoints)
        for account in ACCOUNTS:
            auditor.put(account, str(OPENING_BALANCE))
        watch, events = db.watch(prefix="receipt/"), list[catena.Event]()
        threading.Thread(target=events.extend, args=[watch], daemon=True).start()
        with ThreadPoolExecutor(4) as threads:
            workers = [threads.submit(bank.transact, db) for _ in range(2)]
            workers.append(threads.submit(asyncio.run, bank.send_concurrently(aio)))
            try:
                harm(cluster, bank)
            finally:
                bank.is_open = False
            for worker in workers:
                worker.result()

        rows = {row.key: int(row.value) for row in auditor.scan(snapshot=True)}
        receipts = {key for key in rows if key.startswith(b"receipt/")}
        assert bank.confirmed <= receipts <= bank.confirmed | bank.unknown
        balances = {account.encode(): OPENING_BALANCE for account in ACCOUNTS}
        for receipt in receipts:
            source, target, _ = receipt.removeprefix(b"receipt/").split()
            balances[source] -= 1
            balances[target] += 1
        assert rows == balances | dict.fromkeys(receipts, 1)
        wait_until(lambda: receipts <= {event.key for event in events})
        watch.close()
        assert len(events) == len({event.key for event in events})


def test_forks_that_get_the_same_session_id_do_not_share_results(tmp_path: Path) -> None:
    # A session's ID is a position in the log, which repeats after `catena chain recover`. Here a
    # copy of the directory rolls the log back. Only the request numbers then tell the forks apart.
    code = """
        import catena, multiprocessing, signal, warnings
        warnings.filterwarnings("ignore", ".*multi-threaded")
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
        db = catena.Client(timeout=60, connect_timeout=60)
        db.get("k")
        def serve(pipe, other_end):
            other_end.close()
            while True:
                pipe.send(db.increment(*pipe.recv()))
        def fork():
            ours, theirs = multiprocessing.Pipe()
            context = multiprocessing.get_context("fork")
            context.Process(target=serve, args=[theirs, ours], daemon=True).start()
            return lambda *arguments: ours.send(arguments) or ours.recv()
        # Several pairs, because a fork uses inherited state only if its main thread connects.
        earlier, later = [fork() for _ in range(4)], [fork() for _ in range(4)]
        print([increment("lost") for increment in earlier], flush=True)
        signal.sigwait([signal.SIGUSR1])
        for increment in later * 2:
            increment("other")
        print([increment("own", 100) for increment in earlier])
    """
    flags, data, copy = "--masters 0 --nodes 1", tmp_path / "dev", tmp_path / "copy"
    with dev(tmp_path, flags):
        pass
    shutil.copytree(data, copy)
    with contextlib.ExitStack() as stack:
        with dev(tmp_path, flags) as cluster:
            program = stack.enter_context(python(cluster, code))
            assert program.stdout and program.stdout.readline() == "[1, 2, 3, 4]\n"
        shutil.rmtree(data)
        copy.rename(data)
        with dev(tmp_path, flags):
            program.send_signal(signal.SIGUSR1)
            assert program.communicate(timeout=PATIENCE) == ("[100, 200, 300, 400]\n", "")
