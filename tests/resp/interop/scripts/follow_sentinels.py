"""Writes through redis-py and django-redis until it is killed.

Usage: follow_sentinels.py CA_FILE TOKEN_FILE PORT...

After a write on another node than the last one, it prints the client's name and that node's port.
"""

import sys
import threading
import time
from pathlib import Path

import redis
from django.conf import settings
from django.core.cache import cache

ca_file, token_file, *ports = sys.argv[1:]
options = {
    "socket_timeout": 2,
    "password": Path(token_file).read_text().strip(),
    "ssl": True,
    "ssl_ca_certs": ca_file,
}
nodes = [("127.0.0.1", int(port)) for port in ports]
settings.configure(
    DJANGO_REDIS_CONNECTION_FACTORY="django_redis.pool.SentinelConnectionFactory",
    CACHES={
        "default": {
            "BACKEND": "django_redis.cache.RedisCache",
            "LOCATION": "redis://catena/0",
            "OPTIONS": {
                "CLIENT_CLASS": "django_redis.client.SentinelClient",
                "SENTINELS": nodes,
                "SENTINEL_KWARGS": options,
                "CONNECTION_POOL_KWARGS": {
                    "connection_class": redis.sentinel.SentinelManagedSSLConnection,
                    **{name: value for name, value in options.items() if name != "ssl"},
                },
            },
        }
    },
)


def write(client):
    _, server = client.pipeline().set("redis-py", 1).info("server").execute()
    return server["tcp_port"]


def use_cache():
    """Writes at the master, and reads the new value at a replica."""
    value = time.time_ns()
    cache.set("django", value)
    assert cache.get("django") == value
    return cache.client.get_client().info("server")["tcp_port"]


def follow(name, action, *args):
    last = None
    while True:
        try:
            port = action(*args)
            if port != last:
                last = port
                sys.stderr.write(f"{name} wrote at {port}\n")
        except redis.RedisError as error:
            sys.stderr.write(f"{name}: {error!r}\n")
        time.sleep(0.1)


def sentinel():
    return redis.Sentinel(nodes, sentinel_kwargs=options, **options)


for arguments in [
    ("redis-py", write, sentinel().master_for("catena")),
    ("redis-py/replica", write, sentinel().slave_for("catena")),
    ("django-redis", use_cache),
]:
    threading.Thread(target=follow, args=arguments).start()
