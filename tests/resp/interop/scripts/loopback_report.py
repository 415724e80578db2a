"""A pytest plugin for redis-py's suite.

Prints `pass`, `fail` or `skip`, the name and the error of each case, separated by tabs, and refuses
connections to anything but the server under test. Some cases default to another port. Cases that
pass without connecting test only the library, and are left out.
"""

import sys
from urllib.parse import urlparse

results = {}
connections = []


def pytest_configure(config):
    url = urlparse(config.getoption("--redis-url"))

    def guard(event, args):
        if event != "socket.connect":
            return
        connections.append(args[1])
        if args[1] != (url.hostname, url.port):
            raise RuntimeError(f"the suite may connect only to the server under test: {args[1]}")

    sys.addaudithook(guard)


def pytest_runtest_logstart():
    connections.clear()


def pytest_runtest_logreport(report):
    name = report.nodeid.removeprefix("tests/")
    if report.failed:
        error = getattr(report.longrepr, "reprcrash", None)
        results[name] = ("fail", " ".join(str(error.message if error else report.longrepr).split()))
    elif report.skipped:
        results[name] = ("skip", report.longrepr[2].removeprefix("Skipped: "))
    elif connections:
        results.setdefault(name, ("pass", ""))


def pytest_unconfigure():
    print()
    for name, (result, error) in results.items():
        print(result, name, error, sep="\t")
