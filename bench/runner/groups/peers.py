"""Catena against etcd, Redis, Valkey and Kvrocks, with Rust clients.

Builds bench/peers with cargo, and passes it BINARY and all later arguments.

examples:
  bench/run peers target/release/catena --redis redis-server --only clients --output json
  bench/run peers target/release/catena --help    # lists the flags of bench/peers
"""

import os
from argparse import REMAINDER, Namespace
from pathlib import Path

from runner.arguments import Parser
from runner.process import flags, require
from runner.report import Rows


def add_flags(parser: Parser) -> None:
    parser.add_argument("rest", nargs=REMAINDER, metavar="FLAGS", help="for bench/peers")


def run(args: Namespace) -> Rows:
    require("cargo", "Rust")
    manifest = Path(__file__).resolve().parents[3] / "Cargo.toml"
    build = flags(release=True, manifest_path=manifest, package="catena-peers", example="peers")
    cargo = ["cargo", "run", *build, "--"]
    own = flags(catena=args.binary, output="json" if args.output == "json" else None)
    os.execvp("cargo", [*cargo, *own, *args.rest])
