"""Child processes, their cleanup, and waiting.

A signal raises an error only in `sleep`, in every thread, so it never interrupts a cleanup. All
long waits must therefore use this module.
"""

import itertools
import json
import os
import select
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

# Time after which a start or a stop counts as hung.
TIMEOUT_S = 120
# Below the ephemeral range, where no client can take them.
PORTS = itertools.cycle(range(10_000 + os.getpid() % 100 * 100, 32_000))
# The newest claims, enough for the clusters that run at once. An older one is closed when dropped.
CLAIMS: deque[socket.socket] = deque(maxlen=256)
# The caller's variables could point a command at another cluster.
ENV = {name: it for name, it in os.environ.items() if not name.startswith(("CATENA_", "ETCD"))}
# Readable from the first signal on.
SIGNALED, SIGNAL_SINK = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)


class BenchError(Exception):
    """A failure whose message names the cause and the fix."""


def catch_signals() -> None:
    signal.set_wakeup_fd(SIGNAL_SINK)
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, lambda *_: None)


def sleep(seconds: float | None, *processes: "Process") -> None:
    """Waits for `seconds`, or until one of the processes ends."""
    with ExitStack() as stack:
        poll = select.poll()
        poll.register(SIGNALED, select.POLLIN)
        for process in processes:
            if process.poll() is not None:
                return
            poll.register(ended := os.pidfd_open(process.pid), select.POLLIN)
            stack.callback(os.close, ended)
        if SIGNALED in dict(poll.poll(None if seconds is None else max(seconds, 0) * 1e3)):
            raise BenchError("interrupted by a signal")


def seconds_until(holds: Callable[[], object], limit_s: float, pause_s: float) -> float | None:
    """Polls a condition, and returns the time that it took, or None after `limit_s`."""
    began = time.monotonic()
    while not holds():
        if time.monotonic() - began > limit_s:
            return None
        sleep(pause_s)
    return round(time.monotonic() - began, 2)


def require(program: str, package: str) -> None:
    if not shutil.which(program):
        raise BenchError(f"{program} is not in PATH: install {package}")


def free_address() -> str:
    """Claims a port as `catena dev` does: by its UDP port."""
    for port in itertools.islice(PORTS, 1000):
        claim = socket.socket(type=socket.SOCK_DGRAM)
        with suppress(OSError), socket.socket() as probe:
            claim.bind(("127.0.0.1", port))
            # It must not listen: a child that another thread starts holds it until its exec.
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind(("127.0.0.1", port))
            CLAIMS.append(claim)
            return f"127.0.0.1:{port}"
        claim.close()
    raise BenchError("no free port on 127.0.0.1: stop the programs that hold 10000 to 32000")


def host_and_port(address: str) -> tuple[str, int]:
    host, port = address.split(":")
    return host, int(port)


def cpu_s(*pids: int) -> float:
    """Returns the CPU time that these processes have used so far."""
    stats = [Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split() for pid in pids]
    return sum(int(stat[11]) + int(stat[12]) for stat in stats) / os.sysconf("SC_CLK_TCK")


def flags(**values: object) -> list[str]:
    """Returns `--some-name=value` for each value, a bare flag for True, and nothing for None."""
    named = {"--" + name.replace("_", "-"): it for name, it in values.items() if it is not None}
    return [name if it is True else f"{name}={it}" for name, it in named.items()]


class Process(subprocess.Popen[bytes]):
    """A child in its own process group, which Ctrl-C does not reach. Its output goes to files."""

    def __init__(self, words: list[str], out: Path, err: Path, **options: Any) -> None:
        self.words, self.command, self.out, self.err = words, " ".join(words), out, err
        self.stop_signal = signal.SIGKILL
        with out.open("w") as stdout, err.open("w") as stderr:
            options.setdefault("env", ENV)
            options.setdefault("stdin", subprocess.DEVNULL)
            super().__init__(words, stdout=stdout, stderr=stderr, process_group=0, **options)

    def error(self, what: str) -> BenchError:
        lines = [it for file in (self.out, self.err) for it in file.read_text().splitlines()[-5:]]
        return BenchError("\n  ".join([f"`{self.command}` {what}", *lines]))

    def check_running(self) -> None:
        if self.poll() is not None:
            raise self.error(f"ended early with status {self.returncode}")

    def wait_until(self, what: str, holds: Callable[[], object]) -> None:
        def check() -> object:
            self.check_running()
            return holds()

        if seconds_until(check, TIMEOUT_S, 0.02) is None:
            raise self.error(f"ran for {TIMEOUT_S} s without {what}")

    def succeeds(self, limit_s: float | None = None) -> bool:
        sleep(limit_s, self)
        return self.poll() == 0

    def output(self, limit_s: float | None = None) -> str:
        """Waits for success, and returns stdout."""
        if not self.succeeds(limit_s):
            raise self.error("hangs" if self.returncode is None else "failed")
        return self.out.read_text()

    def lines(self) -> list[Any]:
        return [json.loads(line) for line in self.output().splitlines()]


class Scope(ExitStack):
    """A temporary directory and processes, which the end of a `with` block removes and stops."""

    def __init__(self) -> None:
        super().__init__()
        self.dir = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="catena-bench-")))
        self.processes: list[Process] = []
        self.callback(self.stop_processes)

    def spawn(self, *words: object, discard_output: bool = False, **options: Any) -> Process:
        sleep(0)
        stem = self.dir / str(len(self.processes))
        out = Path(os.devnull) if discard_output else stem.with_suffix(".out")
        process = Process([str(it) for it in words], out, stem.with_suffix(".err"), **options)
        self.processes.append(process)
        return process

    def stop_processes(self) -> None:
        running = [process for process in self.processes if process.poll() is None]
        for process in running:
            os.killpg(process.pid, process.stop_signal)
        for process in running:
            with suppress(subprocess.TimeoutExpired):
                process.wait(TIMEOUT_S)
            process.kill()
            process.wait()
