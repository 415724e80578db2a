"""Holds processes to a share of a core each, with version 1 of the `cpu` control group."""

import os
from contextlib import ExitStack
from pathlib import Path

from runner.process import BenchError

ROOT = Path("/sys/fs/cgroup/cpu")


class Throttle(ExitStack):
    """One control group per process. The processes must end before the `with` block does."""

    # The kernel's smallest quota is 1 ms. A longer period adds to the latency of every hop.
    def __init__(self, percent: int, period_us: int = 10_000) -> None:
        super().__init__()
        if not (ROOT / "cpu.cfs_quota_us").exists():
            raise BenchError(f"{ROOT} is missing: use a machine with version 1 of control groups")
        if not os.access(ROOT, os.W_OK):
            raise BenchError(f"cannot create control groups in {ROOT}: run this as root")
        self.period_us, self.quota_us = period_us, period_us * percent // 100
        self.groups: list[Path] = []

    def limit(self, *pids: int) -> None:
        for pid in pids:
            group = ROOT / f"catena-{os.getpid()}-{pid}"
            group.mkdir()
            self.callback(group.rmdir)
            self.groups.append(group)
            (group / "cpu.cfs_period_us").write_text(str(self.period_us))
            (group / "cpu.cfs_quota_us").write_text(str(self.quota_us))
            (group / "cgroup.procs").write_text(str(pid))

    def lift(self) -> None:
        for group in self.groups:
            (group / "cpu.cfs_quota_us").write_text("-1")
