"""Runs commands, and waits for conditions."""

import subprocess
import time
from collections.abc import Callable
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
# Only a failure waits this long.
WAIT_SECONDS_MAX = 120

Finished = subprocess.CompletedProcess[str]


def attempt(*words: str | Path, cwd: Path | None = None) -> Finished:
    """Runs a command that may fail."""
    return subprocess.run(words, cwd=cwd, capture_output=True, text=True, stdin=subprocess.DEVNULL)


def output_of(finished: Finished) -> str:
    """Returns the output of a command that must have succeeded."""
    assert finished.returncode == 0, f"{finished.args}\n{finished.stdout}{finished.stderr}"
    return finished.stdout


def run(*words: str | Path, cwd: Path | None = None) -> str:
    """Runs a command that must succeed, and returns its output."""
    return output_of(attempt(*words, cwd=cwd))


def wait_until(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while not condition():
        assert time.monotonic() < deadline, f"timed out until {what}"
        time.sleep(0.3)
