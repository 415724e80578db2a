"""Watches, locks and elections, with both clients."""

import gc
import itertools
import time
from concurrent.futures import ThreadPoolExecutor

import catena
import pytest
from catena import Batch, Client
from harness import PATIENCE, Cluster, wait_until


def test_a_watch_yields_each_kind_of_change(db: Client) -> None:
    with db.watch(prefix="a/", previous=True) as watch:
        assert watch.next(timeout=0) is None
        version = db.put("a/1", "x")
        db.put("b", "unwatched")
        db.delete("a/1")
        db.put("a/2", "y", ttl=0.01)
        assert next(watch) == ("put", b"a/1", b"x", version, None, True)
        events = [(event.kind, event.key, event.previous) for event in itertools.islice(watch, 3)]
    assert events == [("delete", b"a/1", b"x"), ("put", b"a/2", None), ("expire", b"a/2", b"y")]
    assert list(watch) == []
    with pytest.raises(catena.InvalidError, match="closed"):
        watch.next()


def test_a_token_resumes_after_the_last_complete_batch(db: Client) -> None:
    token = db.watch(prefix="a/").token
    first = db.put("a/1", "v")
    db.batch(Batch().put("a/2", "v").put("a/3", "v"))
    db.put("a/4", "v")
    watch, resumed = db.watch(prefix="a/", resume=token), []
    for _ in range(3):
        next(watch)
        resumed.append(next(db.watch(prefix="a/", resume=watch.token)).key)
    assert resumed == [b"a/2", b"a/2", b"a/4"]
    assert next(db.watch("a/4", after=first)).key == b"a/4"
    with pytest.raises(catena.PositionLostError):
        next(db.watch("a/4", after=catena.Version(1 << 40)))


@pytest.mark.parametrize("closed", ["watch", "client"])
def test_another_thread_can_end_a_watch(blocking: Client, closed: str) -> None:
    watch, seen = blocking.watch("k"), list[catena.Event]()
    with ThreadPoolExecutor() as threads:
        reader = threads.submit(seen.extend, watch)
        blocking.put("k", "v")
        wait_until(lambda: seen)
        (watch if closed == "watch" else blocking).close()
        reader.result(PATIENCE)


def test_a_lock_excludes_others_and_fences_its_former_holder(db: Client, cluster: Cluster) -> None:
    with db.lock("lock", ttl=PATIENCE) as first:
        assert first.is_held and not first.wait_lost(timeout=0.01)
        assert db.batch(first.guard().put("z", "first"))
        assert not db.lock("lock", timeout=0.05).acquire()
        with pytest.raises(catena.LockTimeoutError), db.lock("lock", timeout=0):
            pytest.fail("two holders")
        with pytest.raises(RuntimeError, match="in use"):
            first.acquire()
        assert cluster.cli("elect", "lock", "--show")["token"] == first.token
    with db.lock("lock", timeout=0) as second:
        assert second.token > first.token and not first.is_held
        assert not db.batch(first.guard().put("z", "late")) and not first.release()
        assert second.release()


def test_the_loss_of_a_lock_is_reported_unless_the_block_raises(db: Client) -> None:
    with pytest.raises(catena.LockLostError), db.lock("lock") as lock:
        db.delete("lock")
        assert lock.wait_lost() and not lock.is_held
    with pytest.raises(KeyError), lock:
        db.delete("lock")
        raise KeyError


def test_a_lock_outlives_its_object_but_not_its_client(db: Client, cluster: Cluster) -> None:
    assert db.lock("lock", ttl=600).acquire()
    gc.collect()
    assert not db.lock("lock", timeout=0.2).acquire()
    db.close()
    assert Client(cluster.endpoints).leader("lock") is None


def test_closing_a_client_ends_a_wait_for_a_lock(blocking: Client, cluster: Cluster) -> None:
    other = Client(cluster.endpoints)
    with blocking.lock("lock", ttl=600), ThreadPoolExecutor() as threads:
        waiter = threads.submit(other.lock("lock").acquire)
        wait_until(lambda: list(blocking.scan("lock/")))
        other.close()
        assert "closed" in str(waiter.exception(PATIENCE))


def test_a_lock_is_renewed_while_python_is_busy(db: Client) -> None:
    with db.lock("lock", ttl=3) as lock:
        deadline = time.monotonic() + 3.5
        while time.monotonic() < deadline:
            # Calls that never wait must not keep the background thread from its work either.
            assert not lock.wait_lost(timeout=0)


def test_an_observer_follows_an_election(db: Client) -> None:
    with db.observe("leader") as leaders:
        assert next(leaders) is None
        with db.campaign("leader", "host-1", ttl=PATIENCE) as term:
            assert (leader := next(leaders)) and leader == db.leader("leader")
            assert (leader.value, leader.token) == (b"host-1", term.token)
        assert next(leaders) is None
