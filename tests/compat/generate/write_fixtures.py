#!/usr/bin/env python3
"""Writes the fixtures of a release with its binary, and records what the release read from them.

Usage: write_fixtures.py CATENA_BINARY PROTOCOL_LEVEL OUTPUT_DIRECTORY   (see ../fixtures/README.md)
"""

import sys
from contextlib import closing
from pathlib import Path

import merges
import one_node
import three_masters
import two_nodes
from cluster import Release


def main() -> None:
    binary, level, out = sys.argv[1:]
    release = Release(Path(binary).resolve(), int(level), Path(out).resolve())
    # Fails if the directory exists, because released fixtures are never written again.
    release.out.mkdir()
    for engine in ("fjall", "sled"):
        with closing(one_node.OneNode(release, engine)) as cluster:
            one_node.write(cluster)
        if release.level >= 4:
            with closing(two_nodes.TwoNodes(release, engine)) as pair:
                two_nodes.write(pair)
        if release.level >= 5:
            with closing(merges.Merges(release, engine)) as merging:
                merges.write(merging)
    if release.level >= 6:
        with closing(three_masters.ThreeMasters(release)) as complete:
            three_masters.write(complete)


if __name__ == "__main__":
    main()
