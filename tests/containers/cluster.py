"""Checks of a running cluster, through a container that has the CLI."""

import json
import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from engine import execute

from commands import output_of, wait_until


class Cli:
    def __init__(self, container: str) -> None:
        self.container = container

    def run(self, line: str) -> str:
        return output_of(execute(self.container, "catena", *line.split()))

    def succeeds(self, line: str) -> bool:
        return execute(self.container, "catena", *line.split()).returncode == 0

    def records(self, line: str) -> list[dict[str, Any]]:
        return [json.loads(text) for text in self.run(f"{line} --output json").splitlines()]

    def wait_healthy(self, masters: int = 3, nodes: int = 3) -> None:
        expected = f"healthy ({masters} of {masters} masters respond)   nodes {nodes}/{nodes} up"
        last = ""

        def is_healthy() -> bool:
            nonlocal last
            finished = execute(self.container, "catena", "status")
            last = finished.stdout + finished.stderr
            return expected in last and bool(re.search(r"chains ([1-9]\d*)/\1 healthy", last))

        try:
            wait_until(expected, is_healthy)
        finally:
            print(last)

    @contextmanager
    def load(self) -> Iterator[None]:
        """Increments two keys during the block. Each call must count exactly once.

        The CLI has no session, so a write that is in flight when its head changes has an unknown
        outcome (status 6). The next write then shows whether it counted.
        """
        script = """
            rm -f stop; count=0
            until [ -e stop ]; do
                count=$((count + 1))
                for key in 1/count e/count; do
                    value=$(catena incr $key --timeout 30s) || {
                        [ $? = 6 ] && value=$(catena incr $key 0 --timeout 30s) || exit
                        [ $value = $count ] || value=$(catena incr $key --timeout 30s) || exit
                    }
                    [ $value = $count ] || { echo "$key is $value, not $count" >&2; exit 1; }
                done
                sleep 0.1
            done
            catena del 1/count && catena del e/count && [ $count -gt 1 ]
        """
        command = ["podman", "exec", self.container, "sh", "-c", script]
        with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
            try:
                yield
            finally:
                execute(self.container, "touch", "stop")
        assert process.returncode == 0, "a request was lost"
