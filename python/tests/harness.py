"""Clusters from `catena dev`, child interpreters, and an `AsyncClient` that looks like a `Client`.

`CATENA_BIN` names the server. By default it is the debug build.
"""

import asyncio
import contextlib
import inspect
import json
import os
import signal
import subprocess
import sys
import textwrap
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import catena

ROOT = Path(__file__).resolve().parents[2]
BINARY = os.environ.get("CATENA_BIN", str(ROOT / "target/debug/catena"))
# The time after which a wait counts as hung, in seconds.
PATIENCE = 60


def wait_until(holds: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE
    while not holds():
        assert time.monotonic() < deadline, "the condition never held"
        time.sleep(0.02)


class Cluster:
    def __init__(self, directory: Path) -> None:
        self.ready_file = directory / "ready.json"

    @property
    def ready(self) -> Any:
        return json.loads(self.ready_file.read_text())

    @property
    def endpoints(self) -> str:
        return ",".join(self.ready["endpoints"])

    def cli(self, *words: str) -> Any:
        """Runs a command as an admin, and returns its last line of JSON."""
        files = self.ready.get("security", {})
        flags = [f"--{key}-file={files[key + '_file']}" for key in ("ca", "cert", "key") if files]
        command = [BINARY, *words, "--endpoints", self.endpoints, "--output=json", *flags]
        ran = subprocess.run(command, capture_output=True, text=True)
        return json.loads((ran.stdout or ran.stderr).splitlines()[-1])

    def chains(self) -> list[list[int]]:
        """Waits until all chains are healthy, and returns the process IDs of their members."""
        chains: list[Any] = []

        def are_healthy() -> bool:
            chains[:] = self.cli("status").get("chains", [])
            return {chain["state"] for chain in chains} == {"healthy"}

        wait_until(are_healthy)
        pids = {node["id"]: node["pid"] for node in self.ready["nodes"]}
        return [[pids[member["node"]] for member in chain["members"]] for chain in chains]


@contextlib.contextmanager
def dev(directory: Path, flags: str) -> Iterator[Cluster]:
    cluster = Cluster(directory)
    command = [BINARY, "dev", *flags.split(), f"--parent-pid={os.getpid()}"]
    command += [f"--dir={directory / 'dev'}", f"--ready-file={cluster.ready_file}"]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        try:
            wait_until(lambda: cluster.ready_file.exists() or process.poll() is not None)
            yield cluster
        finally:
            process.terminate()


@contextlib.contextmanager
def frozen(*pids: int) -> Iterator[None]:
    try:
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
            # Each thread stops in its own time, and could still serve a request until then.
            for thread in Path(f"/proc/{pid}/task").iterdir():
                wait_until(lambda thread=thread: is_stopped(thread))  # type: ignore[misc]
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


def is_stopped(thread: Path) -> bool:
    try:
        return "T (stopped)" in (thread / "status").read_text()
    except OSError:
        return True


@contextlib.contextmanager
def python(cluster: Cluster, code: str) -> Iterator["subprocess.Popen[str]"]:
    """Starts a program that finds the cluster through its variables."""
    command = [sys.executable, "-c", textwrap.dedent(code)]
    variables, pipe = os.environ | {"CATENA_ENDPOINTS": cluster.endpoints}, subprocess.PIPE
    with subprocess.Popen(command, env=variables, stdout=pipe, stderr=pipe, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def output(cluster: Cluster, code: str) -> str:
    """Runs a program, which must succeed without a message on stderr."""
    with python(cluster, code) as process:
        stdout, stderr = process.communicate(timeout=PATIENCE)
        assert (process.returncode, stderr) == (0, "")
        return stdout


class Awaited:
    """Wraps an object for asyncio, so that a test of the blocking class also runs with it."""

    def __init__(self, inner: Any, runner: asyncio.Runner) -> None:
        self.inner, self.runner = inner, runner

    def finish(self, result: Any) -> Any:
        if inspect.iscoroutine(result):
            result = self.runner.get_loop().run_until_complete(result)
        is_async = isinstance(result, catena.AsyncStream | catena.AsyncLock)
        return Awaited(result, self.runner) if is_async else result

    def __getattr__(self, name: str) -> Any:
        member = getattr(self.inner, name)
        if not callable(member):
            return member
        return lambda *args, **kwargs: self.finish(member(*args, **kwargs))

    def __enter__(self) -> "Awaited":
        self.finish(self.inner.__aenter__())
        return self

    def __exit__(self, *details: object) -> None:
        self.finish(self.inner.__aexit__(*details))

    def __iter__(self) -> "Awaited":
        return self

    def __next__(self) -> Any:
        try:
            return self.finish(anext(self.inner))
        except StopAsyncIteration:
            raise StopIteration from None
