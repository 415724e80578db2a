import asyncio
import os
from collections.abc import Iterator
from typing import Any

import catena
import pytest
from harness import PATIENCE, Awaited, Cluster, dev


@pytest.fixture(scope="session", autouse=True)
def no_settings_of_the_user() -> None:
    for name in [name for name in os.environ if name.startswith("CATENA_")]:
        del os.environ[name]
    os.environ["CATENA_PROFILES_FILE"] = os.devnull


@pytest.fixture(scope="session")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Two shards, which are split at "m". Tests must not harm this cluster."""
    with dev(tmp_path_factory.mktemp("cluster"), "--masters 1 --split-keys m") as cluster:
        yield cluster


@pytest.fixture
def blocking(cluster: Cluster) -> Iterator[catena.Client]:
    """A client of the shared cluster, which has no keys."""
    with catena.Client(cluster.endpoints, timeout=PATIENCE, connect_timeout=PATIENCE) as client:
        client.delete_range(start=b"\0")
        yield client


@pytest.fixture
def aio(cluster: Cluster, blocking: catena.Client) -> catena.AsyncClient:
    return catena.AsyncClient(cluster.endpoints, timeout=PATIENCE, connect_timeout=PATIENCE)


@pytest.fixture(params=["blocking", "asyncio"])
def db(
    request: pytest.FixtureRequest, blocking: catena.Client, aio: catena.AsyncClient
) -> Iterator[Any]:
    """Each of the two clients, with the methods of the blocking one."""
    with asyncio.Runner() as runner, Awaited(aio, runner) as awaited:
        yield blocking if request.param == "blocking" else awaited
