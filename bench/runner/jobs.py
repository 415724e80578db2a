"""A producer and a worker process of a job library, from the programs in bench/jobs.

Each program takes `produce|work WORKERS JOB_MS PORT...`. Several ports are those of sentinels. A
producer enqueues a job for each number on its stdin, and prints `confirmed NUMBER` or
`failed NUMBER ERROR`. A job sleeps and then prints `done NUMBER`, so the count of lost jobs does
not depend on the store.
"""

import os
import signal
import subprocess
from contextlib import suppress
from pathlib import Path

from runner.process import ENV, BenchError, Process, Scope, host_and_port

ROOT = Path(__file__).resolve().parents[2]
TOOLS = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")) / "ci-tools"
# The directory in TOOLS, the interpreter and the program of each library.
LIBRARIES = {
    "celery": ("python", TOOLS / "python/bin/python", "celery_jobs.py"),
    "rq": ("python", TOOLS / "python/bin/python", "rq_jobs.py"),
    "sidekiq": ("sidekiq", "ruby", "sidekiq_jobs.rb"),
    "bullmq": ("node", "node", "bullmq_jobs.cjs"),
}
LIBRARY_ENV = {
    "PATH": ENV.get("PATH", os.defpath),
    "NODE_PATH": str(TOOLS / "node/node_modules"),
    "RUBYLIB": str(TOOLS / "sidekiq/lib"),
    "PYTHONPYCACHEPREFIX": str(TOOLS / "python/pycache"),
}


def require_libraries(names: list[str]) -> None:
    for name in names:
        if not (TOOLS / LIBRARIES[name][0] / "installed").exists():
            fix = "run .ci/install-clients python-clients node-clients sidekiq"
            raise BenchError(f"{name} is not installed: {fix}")


class Jobs:
    """The jobs of one library, which are numbered from 0."""

    def __init__(
        self,
        scope: Scope,
        library: str,
        workers: int,
        produce_at: list[str],
        work_at: list[str],
        job_ms: int = 0,
    ) -> None:
        self.scope, self.library, self.work_at = scope, library, work_at
        self.arguments = workers, job_ms
        self.submitted = self.restarts = 0
        self.confirmed: list[int] = []
        self.failed: list[int] = []
        self.done: list[int] = []
        self.read_bytes: dict[Path, int] = {}
        self.producer = self.start("produce", produce_at)
        self.worker = self.start("work", work_at)

    def start(self, role: str, addresses: list[str]) -> Process:
        _, interpreter, program = LIBRARIES[self.library]
        ports = [host_and_port(address)[1] for address in addresses]
        words = [interpreter, ROOT / "bench/jobs" / program, role, *self.arguments, *ports]
        process = self.scope.spawn(*words, env=LIBRARY_ENV, stdin=subprocess.PIPE)
        self.read_bytes[process.out] = 0
        return process

    def submit(self, count: int) -> None:
        assert self.producer.stdin
        numbers = range(self.submitted, self.submitted + count)
        self.producer.stdin.writelines(b"%d\n" % number for number in numbers)
        self.producer.stdin.flush()
        self.submitted += count

    def update(self) -> None:
        """Reads the lines that the programs have completed since the last call."""
        self.producer.check_running()
        lists = {b"confirmed": self.confirmed, b"failed": self.failed, b"done": self.done}
        for path, offset in self.read_bytes.items():
            with path.open("rb") as file:
                file.seek(offset)
                lines = file.read().split(b"\n")[:-1]
            for line in lines:
                self.read_bytes[path] += len(line) + 1
                word, *rest = line.split(b" ")
                if word in lists:
                    lists[word].append(int(rest[0]))

    def supervise(self) -> None:
        """Restarts a worker process that has ended, as a service manager would."""
        if self.worker.poll() is not None:
            with suppress(ProcessLookupError):
                os.killpg(self.worker.pid, signal.SIGKILL)
            self.restarts += 1
            self.worker = self.start("work", self.work_at)

    def is_enqueueing(self) -> bool:
        return len(self.confirmed) + len(self.failed) < self.submitted

    def missing(self) -> int:
        """Returns the number of confirmed jobs that have not run."""
        return len(set(self.confirmed) - set(self.done))
