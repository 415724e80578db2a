"""Keys, batches and scans, with both clients."""

import asyncio
import inspect
import pickle
from collections.abc import Callable
from datetime import timedelta
from typing import Any, assert_type

import catena
import pytest
from catena import Batch, Client
from harness import Cluster, wait_until


def test_str_and_buffers_are_stored_as_bytes(db: Client) -> None:
    assert db.get("é") is None
    version = db.put("é", "ü")
    assert db.get_row("é".encode()) == ("é".encode(), "ü".encode(), version, None)
    db.put(bytearray(b"\0\xff"), memoryview(b"abcd")[::2])
    db.put("wide", memoryview(b"abcd").cast("H"))
    assert db.get("wide") == b"abcd"
    db.put("empty", b"")
    assert db.get_many(iter([b"\0\xff", b"missing", b"empty"])) == [b"ac", None, b""]
    assert (db.delete("é"), db.delete("é")) == (True, False)
    largest = bytes(range(256)) * (4 << 12)
    db.put("large", largest)
    assert db.get("large") == largest


@pytest.mark.parametrize("ttl", [None, 600])
def test_compare_and_swap_expects_a_value_a_version_or_no_key(db: Client, ttl: int | None) -> None:
    first = db.compare_and_swap("k", None, "1", ttl=ttl)
    assert first and not db.compare_and_swap("k", None, "x", ttl=ttl)
    assert db.compare_and_swap("k", first, "2", ttl=ttl)
    assert not db.compare_and_swap("k", first, "x", ttl=ttl)
    assert not db.compare_and_swap("k", "1", "x", ttl=ttl)
    last = db.compare_and_swap("k", "2", "3", ttl=ttl)
    assert (row := db.get_row("k"))
    assert (row.value, row.version, row.ttl is None) == (b"3", last, ttl is None)


def test_increments_and_appends(db: Client) -> None:
    assert (db.increment("n"), db.increment("n", -5)) == (1, -4)
    db.append("n", "x")
    with pytest.raises(catena.InvalidError) as raised:
        db.increment("n")
    copy = pickle.loads(pickle.dumps(raised.value))
    assert (copy.code, str(copy)) == ("not_a_number", str(raised.value))
    assert db.get("n") == b"-4x"


def test_keys_expire(db: Client) -> None:
    db.put("kept", "v", ttl=timedelta(minutes=10))
    assert (row := db.get_row("kept")) and row.ttl and 300 < row.ttl <= 601
    assert db.set_ttl("kept", None) and not db.set_ttl("missing", 1)
    assert (row := db.get_row("kept")) and row.ttl is None
    db.put("brief", "v", ttl=0.01)
    wait_until(lambda: db.get("brief") is None)


def test_reads_take_a_consistency(db: Client) -> None:
    version = db.put("k", "v")
    assert db.get("k", consistency="seen") == db.get("k", consistency=version) == b"v"
    for stale in catena.Stale(), catena.Stale(max_lag=60):
        wait_until(lambda stale=stale: db.get("k", consistency=stale) == b"v")  # type: ignore[misc]
    with pytest.raises(catena.InvalidError, match="different shards"):
        db.get_many(["k", "z"], consistency=version)


def test_a_batch_spans_shards_and_has_two_branches(db: Client) -> None:
    version = db.put("a", "10")
    db.batch(Batch().put("b", "x").put("c", "x").put("d", "x"))
    batch = Batch().expect("z", None).expect("a", version).expect_present("b").read("a").read("z")
    batch.increment("a", -3).put("z", "3", ttl=600).append("b", "y").delete("c").set_ttl("d", 600)
    done = db.batch(batch)
    assert done and (done.version, done.values) == (0, [b"10", None])
    rows = [(row.key, row.value, row.ttl is not None) for row in db.scan()]
    assert rows == [(b"a", b"7", 0), (b"b", b"xy", 0), (b"d", b"x", 1), (b"z", b"3", 1)]
    refused = db.batch(Batch().expect("a", "7").expect("b", "x").put("a", "0"))
    assert not refused and (refused.failed_condition, refused.version) == (1, None)
    other = db.batch(Batch().expect("a", "8").put("a", "0").otherwise().put("a", "1"))
    assert not other and db.get_row("a") == (b"a", b"1", other.version, None)


def test_scans_cross_pages_and_shards(db: Client) -> None:
    keys = [b"%s/%04d" % (prefix, n) for prefix in (b"a", b"z") for n in range(1500)]
    batch = Batch()
    for key in keys:
        batch.put(key, bytes(1000))
    db.batch(batch)

    def scanned(*args: Any, **kwargs: Any) -> list[bytes]:
        return [row.key for row in db.scan(*args, **kwargs)]

    assert scanned() == scanned(snapshot=True) == keys
    assert scanned("z/", reverse=True, limit=2) == [b"z/1499", b"z/1498"]
    assert scanned(start="a/1499", end="z/0001") == [b"a/1499", b"z/0000"]
    assert scanned("a/", start="a/1499", end="zz") == [b"a/1499"]
    assert scanned("a/", start="b") == scanned(limit=0) == []
    assert next(db.scan(keys_only=True)).value == b""
    with pytest.raises(catena.InvalidError, match="cannot be reversed"):
        scanned(snapshot=True, reverse=True)
    assert db.delete_range("a/") == 1500 and scanned() == keys[1500:]


@pytest.mark.parametrize(
    ("call", "error", "message"),
    [
        (lambda db: db.put("k", 1), TypeError, "expected str or bytes, not int"),
        (lambda db: db.put("k", None), TypeError, "not NoneType"),
        (lambda db: db.put("", "v"), catena.InvalidError, "key"),
        (lambda db: db.put("k", bytes(5 << 20)), catena.InvalidError, "value"),
        (lambda db: db.put("k", "v", ttl=0), catena.InvalidError, "(?i)ttl"),
        (lambda db: db.put("k", "v", ttl=-1), ValueError, "a duration is 0 to"),
        (lambda db: db.put("k", "v", ttl=float("nan")), ValueError, "not NaN"),
        (lambda db: db.put("k", "v", ttl="1s"), TypeError, "seconds or a timedelta"),
        (lambda db: db.compare_and_swap("k", 1, "v"), TypeError, "a value or a version"),
        (lambda db: db.increment("k", 2**63), OverflowError, None),
        (lambda db: db.get_many("key"), TypeError, "not a single key"),
        (lambda db: db.get("k", consistency="stale"), ValueError, "catena.Stale"),
        (lambda db: db.delete_range(""), ValueError, "to delete all keys"),
        (lambda db: db.batch(Batch().put("k", "v").put("z", 1)), TypeError, "not int"),  # type: ignore[arg-type]
        (lambda db: db.watch(), TypeError, "a key or a prefix"),
        (lambda db: db.watch("k", resume="nonsense"), ValueError, "token"),
    ],
)
def test_bad_input_gets_a_clear_error_and_changes_nothing(
    db: Client, call: Callable[[Any], object], error: type[Exception], message: str | None
) -> None:
    with pytest.raises(error, match=message):
        call(db)
    assert list(db.scan()) == []


def test_a_closed_client_refuses_calls(db: Client) -> None:
    db.put("k", "v")
    db.close()
    db.close()
    with pytest.raises(catena.InvalidError, match="closed"):
        db.get("k")


@pytest.mark.parametrize("name", ["Client", "Transaction", "Lock", "Watch"])
def test_both_classes_have_the_same_documented_methods(name: str) -> None:
    def members(cls: type) -> dict[str, Any]:
        return {key: member for key, member in inspect.getmembers(cls) if key[0] != "_"}

    blocking, aio = members(getattr(catena, name)), members(getattr(catena, f"Async{name}"))
    assert blocking.keys() == aio.keys()
    for member in *blocking.values(), *aio.values():
        assert member.__doc__ and (inspect.isfunction(member) or isinstance(member, property))
    # Mocks look through `__wrapped__` to decide whether a method must be awaited.
    functions = filter(callable, blocking.values())
    assert not any(inspect.iscoroutinefunction(inspect.unwrap(member)) for member in functions)


def test_mypy_knows_the_types_of_both_clients(blocking: Client, aio: catena.AsyncClient) -> None:
    async def read() -> None:
        assert assert_type(await aio.get("k"), bytes | None) == b"v"
        assert [assert_type(row, catena.Row).key async for row in aio.scan()] == [b"k"]

    assert assert_type(blocking.put("k", "v"), catena.Version)
    asyncio.run(read())
    with pytest.raises(TypeError):
        # Strict mypy fails if this comment is not needed.
        blocking.put("k", "v", expiry=1)  # type: ignore[call-arg]


def test_the_version_is_the_servers(cluster: Cluster) -> None:
    assert catena.__version__ == cluster.cli("version")["version"]


def test_a_full_prefix_raises_an_error_that_names_it(blocking: Client, cluster: Cluster) -> None:
    blocking.put("limited/large", b"x" * (3 << 20))
    try:
        wait_until(lambda: "error" not in cluster.cli("quota", "set", "limited/", "--bytes=1MiB"))
        with pytest.raises(catena.QuotaExceededError) as raised:
            wait_until(lambda: blocking.append("limited/more", b"x") is None)
        assert (raised.value.prefix, raised.value.code) == (b"limited/", "quota_exceeded")
    finally:
        cluster.cli("quota", "remove", "limited/")
