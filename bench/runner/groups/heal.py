"""The time that Catena and etcd need to heal from one fault, under a steady write load.

Each round starts a new cluster of three hosts. The result is the longest time without an
acknowledged write or, for a slow fault, the time until 80% of the throughput is back. The disk
faults need strace and root.

faults:
  kill            a member is killed
  silent          a member goes silent
  silent-host     the host of the head and the leading master goes silent
  hung-disk       a member's disk hangs
  hung-host-disk  the disk of the head and the leading master hangs
  slow-disk       a member's fsyncs take 300 ms
  very-slow-disk  a member's fsyncs take 3 s
  slow-link       a member's round trip takes 300 ms

examples:
  sudo bench/run heal target/release/catena --jobs 3
  bench/run heal target/release/catena --etcd etcd --faults silent,kill --rounds 3
"""

import itertools
import signal
import threading
import time
from argparse import Namespace
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

from runner.arguments import Parser, executable
from runner.process import BenchError, Scope, require, seconds_until, sleep
from runner.report import Rows, note, spread
from runner.stores import Catena, Etcd, Host

SIGNALS = {"kill": signal.SIGKILL, "silent": signal.SIGSTOP, "silent-host": signal.SIGSTOP}
SYNC_DELAYS_S = {"hung-disk": 3600, "hung-host-disk": 3600, "slow-disk": 0.3, "very-slow-disk": 3}
WRITERS, PAUSE_S, WARM_UP_S = 8, 0.02, 3
# The time for which a healed cluster must keep its throughput, and the share that counts as healed.
WINDOW_S, HEALED_SHARE = 1, 0.8


def add_flags(parser: Parser) -> None:
    parser.add_argument("--etcd", type=executable, help="an etcd to compare with")
    parser.names("--faults", [*SIGNALS, *SYNC_DELAYS_S, "slow-link"])
    parser.number("--rounds", 10, "rounds of each fault")
    parser.number("--jobs", 1, "rounds that run at once")
    parser.number("--seconds", 25, "time after which a cluster counts as not healed", least=3)


class Load:
    """Writers that record the time of each acknowledgment and error, until the store stops."""

    def __init__(self, store: Catena | Etcd, hosts: list[Host]) -> None:
        self.acknowledged: list[float] = []
        self.errors: list[float] = []
        self.done = threading.Event()
        store.callback(self.done.set)
        for n in range(WRITERS):
            args = store, hosts[n % len(hosts)], f"key{n}"
            threading.Thread(target=self.write, args=args, daemon=True).start()

    def write(self, store: Catena | Etcd, host: Host, key: str) -> None:
        while not self.done.wait(PAUSE_S):
            with suppress(OSError):
                for _ in store.puts(host, key):
                    self.acknowledged.append(time.monotonic())
                    time.sleep(PAUSE_S)
            self.errors.append(time.monotonic())

    def rate(self, window_s: float) -> float:
        since = time.monotonic() - window_s
        return sum(at > since for at in self.acknowledged) / window_s


def inject(scope: Scope, fault: str, victim: Host) -> None:
    processes = victim.processes if "host" in fault else victim.processes[-1:]
    if fault in SIGNALS:
        for process in processes:
            process.send_signal(SIGNALS[fault])
    elif fault in SYNC_DELAYS_S:
        calls, delay_us = "fsync,fdatasync", round(SYNC_DELAYS_S[fault] * 1e6)
        words = f"strace -f -qq -e trace={calls} -e inject={calls}:delay_enter={delay_us} -p"
        tracers = [scope.spawn(*words.split(), process.pid) for process in processes]
        sleep(0.5)
        if any(tracer.poll() is not None for tracer in tracers):
            raise BenchError("strace cannot attach to a process: run this as root")
    else:
        # Both stores send each direction on a connection of its own, so only one is delayed.
        victim.relay.delay_s = 0.3


def measure(args: Namespace, name: str, fault: str, turn: int) -> tuple[float, int]:
    """Returns the seconds and the errors of one round."""
    store = Catena(args.binary) if name == "catena" else Etcd(args.etcd)
    with store:
        hosts = [Host(store, number) for number in (1, 2, 3)]
        store.start_hosts(hosts)
        victim = store.choose_victim(hosts, "host" in fault, turn)
        load = Load(store, [host for host in hosts if host is not victim])
        # Periodic timers must not always be in the same phase at the fault.
        sleep(WARM_UP_S + turn * 0.13 % 1)
        healed_rate, began = HEALED_SHARE * load.rate(2 * WINDOW_S), time.monotonic()
        inject(store, fault, victim)
        sleep(2 * WINDOW_S)
        left_s = began + args.seconds - time.monotonic()
        seconds_until(lambda: load.rate(WINDOW_S) >= healed_rate, left_s, 0.05)
        times = sorted([began, *(at for at in load.acknowledged if at > began), time.monotonic()])
        errors = sum(at > began for at in load.errors)
    longest_gap = max(later - earlier for earlier, later in itertools.pairwise(times))
    seconds = min(times[-1] - began if "slow" in fault else longest_gap, float(args.seconds))
    note(f"{name}, {fault}, round {turn + 1}: {seconds:.2f} s")
    return seconds, errors


def run(args: Namespace) -> Rows:
    if SYNC_DELAYS_S.keys() & args.faults:
        require("strace", "strace")
    for fault, name in itertools.product(args.faults, ["catena"] + ["etcd"] * bool(args.etcd)):
        with ThreadPoolExecutor(args.jobs) as pool:
            results = pool.map(partial(measure, args, name, fault), range(args.rounds))
            times, errors = zip(*results, strict=True)
        row = {"fault": fault, "store": name, "seconds": spread(times)}
        yield row | {"healed": max(times) < args.seconds, "errors": sum(errors)}
