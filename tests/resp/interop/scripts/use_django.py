"""Uses Django's cache against two nodes: use_django.py PORT PORT."""

import sys

import pytest
from django.conf import settings
from django.core.cache import caches


def backend(port, database):
    return {
        "BACKEND": "django.core.cache.backends.redis.RedisCache",
        "LOCATION": f"redis://127.0.0.1:{port}/{database}",
    }


first, second = sys.argv[1:3]
settings.configure(
    CACHES={"default": backend(first, 4), "peer": backend(second, 4), "other": backend(first, 5)}
)
cache, peer, other = caches["default"], caches["peer"], caches["other"]

cache.set("user", {"name": "Ada", "roles": [1, 2]})
assert peer.get("user") == {"name": "Ada", "roles": [1, 2]}
assert not peer.add("user", "again") and peer.add("new", 1)
assert cache.incr("new", 10) == 11 and peer.decr("new") == 10
with pytest.raises(ValueError):
    cache.incr("absent")
cache.set_many({"a": 1, "b": "two"}, timeout=600)
assert peer.get_many(["a", "b", "absent"]) == {"a": 1, "b": "two"}
assert cache.get_or_set("lazy", lambda: "made") == peer.get("lazy") == "made"
assert cache.touch("a", None) and not cache.touch("absent", 600)
cache.set("b", "gone", timeout=0)
assert not peer.has_key("b")
peer.delete_many(["a", "lazy"])
assert cache.get_many(["a", "lazy", "new"]) == {"new": 10}

other.set("user", "kept")
cache.clear()
assert peer.get_many(["user", "new"]) == {}
assert other.get("user") == "kept"
print("ok")
