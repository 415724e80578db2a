"""Threads, signals, cancellation, event loops, forks and the exit of the interpreter."""

import asyncio
import gc
import os
import signal
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from catena import AsyncClient, Client, Event
from harness import PATIENCE, Cluster, output, python, wait_until


def test_threads_share_a_client_while_one_of_them_waits(blocking: Client) -> None:
    with ThreadPoolExecutor(9) as threads, blocking.watch("done") as watch:
        waiter = threads.submit(watch.next)
        sums = threads.map(blocking.increment, ["n"] * 400)
        assert sorted(sums) == list(range(1, 401))
        blocking.put("done", "v")
        assert waiter.result(PATIENCE)


def test_a_call_releases_the_gil(cluster: Cluster) -> None:
    # With this interval, a thread gets the GIL only if its holder gives it up.
    code = """
        import catena, sys, threading
        db = catena.Client()
        watch = db.watch("gil")
        sys.setswitchinterval(1e4)
        waiter = threading.Thread(target=watch.next)
        waiter.start()
        db.put("gil", "v")
        waiter.join()
        print("done")
    """
    assert output(cluster, code) == "done\n"


@pytest.mark.parametrize(
    "wait", ["next(db.watch('quiet'))", "db.lock('held').acquire()", "asyncio.run(acquire())"]
)
def test_ctrl_c_interrupts_a_wait(cluster: Cluster, blocking: Client, wait: str) -> None:
    code = f"""
        import asyncio, catena, signal, threading
        signal.signal(signal.SIGINT, signal.default_int_handler)
        async def acquire():
            await catena.AsyncClient().lock("held").acquire()
        db = catena.Client()
        db.connect()
        try:
            threading.Timer(0.3, print, ["waiting"], dict(flush=True)).start()
            {wait}
        except KeyboardInterrupt:
            print(db.get("k"))
    """
    blocking.put("k", "usable")
    with blocking.lock("held", ttl=600), python(cluster, code) as process:
        assert process.stdout and process.stdout.readline() == "waiting\n"
        process.send_signal(signal.SIGINT)
        assert process.communicate(timeout=PATIENCE) == ("b'usable'\n", "")


def test_a_burst_of_tasks_waits_instead_of_failing(aio: AsyncClient) -> None:
    async def main() -> list[bytes | None]:
        await aio.put("k", "v")
        return await asyncio.gather(*(aio.get("k") for _ in range(30_000)))

    assert set(asyncio.run(main())) == {b"v"}


def test_canceled_calls_do_not_mix_up_results(aio: AsyncClient) -> None:
    async def main() -> None:
        for number in range(200):
            canceled = [
                asyncio.ensure_future(aio.put("k", "v")),
                asyncio.ensure_future(aio.get("k")),
            ]
            await asyncio.sleep(number % 4 / 2000)
            for task in canceled:
                task.cancel()
            assert await aio.increment("n") == number + 1

    asyncio.run(main())


def test_a_canceled_wait_loses_no_event(aio: AsyncClient, blocking: Client) -> None:
    async def main() -> list[Event]:
        watch, events = await aio.watch("n"), list[Event]()
        writer = asyncio.gather(*(asyncio.to_thread(blocking.increment, "n") for _ in range(200)))
        async with asyncio.timeout(PATIENCE):
            while len(events) < 200:
                task = asyncio.ensure_future(anext(watch))
                await asyncio.sleep(0)
                if not task.cancel():
                    events.append(task.result())
        await writer
        return events

    assert [int(event.value) for event in asyncio.run(main())] == list(range(1, 201))


def test_a_canceled_waiter_neither_keeps_the_lock_nor_its_place(
    aio: AsyncClient, blocking: Client
) -> None:
    async def main() -> None:
        # The tasks are kept, with their frames, so that no cleanup is due to the collector.
        tasks = []
        for delay in range(20):
            tasks.append(asyncio.ensure_future(hold()))
            await asyncio.sleep(delay / 1000)
            tasks[-1].cancel()
            await asyncio.wait(tasks)
            wait_until(lambda: not list(blocking.scan("lock")))
        with blocking.lock("lock", ttl=600):
            waiter = asyncio.ensure_future(hold())
            await asyncio.to_thread(wait_until, lambda: list(blocking.scan("lock/")))
            waiter.cancel()
            await asyncio.wait([waiter])
            wait_until(lambda: not list(blocking.scan("lock/")))

    async def hold() -> None:
        async with aio.lock("lock", ttl=600):
            await asyncio.Event().wait()

    asyncio.run(main())


def test_dropped_clients_watches_and_loops_leave_no_socket_or_thread(
    cluster: Cluster, aio: AsyncClient
) -> None:
    def resources() -> int:
        return len(os.listdir("/proc/self/fd")) + len(os.listdir("/proc/self/task"))

    async def use() -> None:
        own = AsyncClient(cluster.endpoints, timeout=PATIENCE)
        await (await own.watch("k")).next(timeout=0.001)
        await own.put("k", "v")
        Client(cluster.endpoints, timeout=PATIENCE).put("k", "v")
        # This client moves from loop to loop.
        await aio.put("k", "v")

    asyncio.run(use())
    before = resources()
    gc.disable()
    try:
        for _ in range(30):
            asyncio.run(use())
        wait_until(lambda: resources() <= before)
    finally:
        gc.enable()


def test_the_interpreter_exits_cleanly_with_calls_in_progress(cluster: Cluster) -> None:
    code = """
        import asyncio, atexit, threading, time
        atexit.register(lambda: print(db.increment("exits") > 0))
        import catena
        db, aio = catena.Client(timeout=60), catena.AsyncClient(timeout=60)
        async def read():
            while True:
                await asyncio.gather(*(aio.get("k") for _ in range(8)))
        def repeat(function, *args):
            while True:
                function(*args)
        for target, *args in [
            (repeat, db.get, "k"),
            (repeat, db.transact, lambda tx: tx.get("k")),
            (list, db.watch("quiet")),
            (asyncio.run, read()),
        ]:
            threading.Thread(target=target, args=args, daemon=True).start()
        time.sleep(0.1)
    """
    for _ in range(10):
        assert output(cluster, code) == "True\n"


def test_a_client_works_in_the_parent_and_its_forks(cluster: Cluster, blocking: Client) -> None:
    code = """
        import asyncio, catena, os, sys, threading, warnings
        warnings.filterwarnings("ignore", ".*multi-threaded")
        db, aio = catena.Client(timeout=60), catena.AsyncClient(timeout=60)
        def count():
            db.increment("n")
            asyncio.run(aio.increment("n"))
        def read():
            while True:
                db.get("n")
        count()
        watch = db.watch("n")
        threading.Thread(target=read, daemon=True).start()
        with db.lock("lock", ttl=600) as lock:
            for _ in range(10):
                if not (child := os.fork()):
                    count()
                    try:
                        next(watch)
                    except RuntimeError as error:
                        # The exit drops all that was inherited, and leaves the `with` block.
                        sys.exit("after a fork" not in str(error) or lock.is_held)
                    os._exit(2)
                assert os.waitpid(child, 0)[1] == 0
                count()
            assert db.leader("lock").token == lock.token
        print([int(next(watch).value) for _ in range(40)] == list(range(3, 43)))
    """
    assert output(cluster, code) == "True\n"


def test_a_blocking_call_waits_in_a_select_that_gevent_has_replaced(cluster: Cluster) -> None:
    code = """
        import catena, select
        db, real, others = catena.Client(), select.select, [lambda: db.put("green", "v")]
        watch = db.watch("green")
        def switch(*args):
            if others:
                others.pop()()
            return real(*args)
        select.select = switch
        print(next(watch).value)
    """
    assert output(cluster, code) == "b'v'\n"


def test_generated_grpc_stubs_can_be_imported_beside_the_client(
    cluster: Cluster, tmp_path: Path
) -> None:
    (tmp_path / "catena/v1").mkdir(parents=True)
    (tmp_path / "catena/v1/kv_pb2.py").write_text("print('stubs')")
    code = f"import sys; sys.path.append('{tmp_path}'); import catena.v1.kv_pb2; catena.Client"
    assert output(cluster, code) == "stubs\n"
