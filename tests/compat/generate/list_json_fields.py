#!/usr/bin/env python3
"""Prints the fields of a release's JSON output: one line for each command, with their paths.

Usage: list_json_fields.py CATENA_BINARY   (see ../fixtures/README.md)
"""

import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from cluster import wait

# `../json_fields.rs` starts the same cluster, and runs these commands in the same order.
DEV = "dev --secure --masters 1 --nodes 2 --backup-store store --backup-interval 200ms"
COMMANDS = """
    version
    whoami
    put a 1 --ttl 1h
    get a
    cas b --expect-absent 1
    incr b
    append b 0
    ttl b 1h
    scan
    del b
    del --prefix c --yes
    export export.jsonl
    import export.jsonl
    chain list
    chain show 1
    chain split 1 --at m
    chain merge 1 --dry-run
    chain merge 1 --yes
    chain split 1 --at n
    chain keep-together add tenant/
    chain keep-together list
    node list
    node show 1
    master list
    config versions
    events
    why cluster
    scaling set --merges on
    scaling status
    settings set lease_ms=600 --at-once
    settings get
    settings history
    role add orders --read-write orders/
    role list
    user add alice --role orders
    user list
    user show alice
    security status
    backup create master.backup
    backup verify master.backup
    backup list store
    backup verify store
    backup restore store --dry-run
    status"""


def paths(value: object, path: str = "") -> Iterator[str]:
    """Yields the paths of the innermost fields, looking through arrays."""
    if isinstance(value, dict) and value:
        for name, field in value.items():
            yield from paths(field, f"{path}/{name}")
    elif isinstance(value, list) and value:
        for element in value:
            yield from paths(element, path)
    else:
        yield path


def main() -> None:
    binary = str(Path(sys.argv[1]).resolve())
    env = {"CATENA_PROFILES_FILE": "/dev/null"}
    with tempfile.TemporaryDirectory() as scratch, open(f"{scratch}/dev.out", "w") as out:
        dev = subprocess.Popen([binary, *DEV.split()], cwd=scratch, env=env, stdout=out)
        try:
            wait(lambda: "export " in Path(out.name).read_text())
            # The level rises, and the nodes send their first reports.
            time.sleep(3)
            for line in Path(out.name).read_text().splitlines():
                if line.startswith("export "):
                    name, _, value = line.removeprefix("export ").partition("=")
                    env[name] = value
            for command in map(str.strip, COMMANDS.strip().splitlines()):
                args = [binary, *command.split(), "--output", "json"]
                printed = subprocess.check_output(args, cwd=scratch, env=env)
                found = paths([json.loads(line) for line in printed.splitlines()])
                print(f"{command}:", *sorted(set(found)))
        finally:
            dev.terminate()
            dev.wait()


if __name__ == "__main__":
    main()
