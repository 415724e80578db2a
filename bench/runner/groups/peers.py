"""Catena against etcd, Redis and Kvrocks, with Rust clients.

Builds examples/peers with cargo, and passes it BINARY and all later arguments.

examples:
  bench/run peers target/release/catena --redis redis-server --only clients --output json
  bench/run peers target/release/catena --help    # lists the flags of examples/peers
"""

import os
from argparse import REMAINDER, Namespace
from pathlib import Path

from runner.arguments import Parser
from runner.process import flags, require
from runner.report import Rows


def add_flags(parser: Parser) -> None:
    parser.add_argument("rest", nargs=REMAINDER, metavar="FLAGS", help="for examples/peers")


def run(args: Namespace) -> Rows:
    require("cargo", "Rust")
    manifest = Path(__file__).resolve().parents[3] / "Cargo.toml"
    cargo = ["cargo", "run", *flags(release=True, manifest_path=manifest, example="peers"), "--"]
    own = flags(catena=args.binary, output="json" if args.output == "json" else None)
    os.execvp("cargo", [*cargo, *own, *args.rest])
