"""Runs one benchmark on new clusters on loopback, with their data under $TMPDIR.

Progress goes to stderr, and the result to stdout. docs/performance.md has methods and results.

examples:
  bench/run shards target/release/catena
  bench/run heal target/release/catena --faults kill --output json
  bench/run heal --help
"""

import contextlib
import importlib
import json
import pkgutil
import sys

from runner import groups
from runner.arguments import Parser, executable
from runner.process import BenchError, catch_signals
from runner.report import Row, tables


def main() -> None:
    parser = Parser(prog="bench/run", description=__doc__)
    parsers = parser.add_subparsers(title="groups", metavar="GROUP", required=True)
    for _, name, _ in pkgutil.iter_modules(groups.__path__):
        # A group has `add_flags`, a generator `run` of result rows, and its help as its docstring.
        group = importlib.import_module(f"runner.groups.{name}")
        text = str(group.__doc__)
        own = parsers.add_parser(name.replace("_", "-"), help=text.split("\n")[0], description=text)
        own.add_argument("binary", type=executable, metavar="BINARY", help="the catena to measure")
        own.add_argument("--output", choices=["table", "json"], help="JSON has one line per row")
        own.set_defaults(run=group.run)
        group.add_flags(own)
    args = parser.parse_args()
    catch_signals()
    rows: list[Row] = []
    try:
        try:
            with contextlib.closing(args.run(args)) as results:
                for row in results:
                    if args.output == "json":
                        print(json.dumps(row), flush=True)
                    else:
                        rows.append(row)
        finally:
            print(tables(rows), end="", flush=True)
    except (BenchError, OSError) as error:
        sys.exit(f"bench/run: {error}")
