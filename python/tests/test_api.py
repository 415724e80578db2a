"""Programs that were written against a release keep working. Never edit its list."""

import api
import catena
import pytest
from harness import ROOT

GET = "def catena.Client.get(key, ttl=None, *, stale=False)"


def test_every_released_name_and_signature_still_exists() -> None:
    released = (ROOT / "tests/compat/api/release_0_5/python.txt").read_text().splitlines()
    assert "class catena.Client" in released
    assert api.broken(released, api.lines(catena)) == []


@pytest.mark.parametrize(
    "current",
    [
        "def catena.Client.get(key, ttl=None, *, stale=False, timeout=5)",
        "def catena.Client.get(key, ttl=None, timeout=5, *, stale=False)",
        "def catena.Client.get(key, ttl=None, stale=False)",
    ],
)
def test_a_signature_may_accept_more_calls(current: str) -> None:
    assert api.broken([GET], [current, "class catena.New"]) == []


@pytest.mark.parametrize(
    "current",
    [
        "def catena.Client.read(key, ttl=None, *, stale=False)",
        "async def catena.Client.get(key, ttl=None, *, stale=False)",
        "def catena.Client.get(name, ttl=None, *, stale=False)",
        "def catena.Client.get(key, /, ttl=None, *, stale=False)",
        "def catena.Client.get(key, *, ttl=None, stale=False)",
        "def catena.Client.get(key, timeout=5, ttl=None, *, stale=False)",
        "def catena.Client.get(key, ttl=None)",
        "def catena.Client.get(key, ttl=None, *, stale=True)",
        "def catena.Client.get(key, ttl=None, *, stale=False, timeout)",
    ],
)
def test_a_change_that_breaks_a_call_is_detected(current: str) -> None:
    assert api.broken([GET], [current]) == [GET]
