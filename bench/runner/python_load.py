"""One load of the group `python`, in the interpreter that has both clients. Prints its rate.

usage: python_load.py catena|redis ADDRESS get|put TASKS SECONDS KEYS
"""

import asyncio
import importlib
import itertools
import os
import random
import sys
import time
from collections.abc import Callable
from typing import Any

VALUE = os.urandom(100)
WARM_UP_S = 0.3


def connect(system: str, address: str, command: str, is_async: bool) -> Callable[[str], Any]:
    """Returns the operation on one key. Its result is false if a get has found nothing."""
    if system == "catena":
        catena = importlib.import_module("catena")
        db = (catena.AsyncClient if is_async else catena.Client)(address)
        return (lambda key: db.get(key)) if command == "get" else (lambda key: db.put(key, VALUE))
    redis = importlib.import_module("redis.asyncio" if is_async else "redis")
    db = redis.Redis.from_url(f"redis://{address}")
    if command == "get":
        return lambda key: db.get(key)
    # WAIT must follow the write on its connection. A pipeline sends both in one round trip.
    return lambda key: db.pipeline(transaction=False).set(key, VALUE).wait(2, 0).execute()


def main() -> None:
    system, address, command = sys.argv[1:4]
    tasks, seconds, key_count = map(int, sys.argv[4:])
    operation = connect(system, address, command, tasks > 0)
    keys = itertools.cycle([f"key:{n:012}" for n in random.sample(range(key_count), key_count)])
    count = 0

    async def repeat(end: float) -> None:
        nonlocal count
        while time.perf_counter() < end:
            result = operation(next(keys))
            if not (await result if tasks else result):
                sys.exit("a key is missing")
            count += 1

    async def measure(seconds: float) -> float:
        before, began = count, time.perf_counter()
        await asyncio.gather(*(repeat(began + seconds) for _ in range(tasks or 1)))
        return (count - before) / (time.perf_counter() - began)

    with asyncio.Runner() as runner:
        runner.run(measure(WARM_UP_S))
        print(runner.run(measure(seconds)))


main()
