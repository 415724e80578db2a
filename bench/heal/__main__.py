"""Measures the time that Catena and etcd need to heal from one fault, under a steady write load.

    python3 bench/heal target/release/catena                    # every fault, ten tries each
    python3 bench/heal target/release/catena --etcd "$(which etcd)" --faults silent,kill --tries 3
    python3 bench/heal target/release/catena --faults slow-disk --output json

Each try starts a new cluster of three hosts on loopback. The disk faults need strace.
"""

import argparse
import asyncio
import json
import shutil
import signal
import statistics
import sys
import tempfile
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path

from clusters import Catena, Cluster, Etcd, Host, StartError
from load import Load

WARM_UP_S = 3.0
# A cluster that has not healed by then never does, as far as this benchmark is concerned.
PATIENCE_S = 25.0
# The time for which a healed cluster must keep its throughput, and the share that counts as healed.
WINDOW_S = 1.0
HEALED_SHARE = 0.8
HANG_S = 3600.0


@dataclass(frozen=True)
class Fault:
    description: str
    inject: Callable[[Cluster, Host], Awaitable[None]]
    # The victim is the host of the control plane's leader. Otherwise each host takes its turn.
    hits_leader: bool = False
    # The figure is the time until the throughput is back, and not the longest gap.
    is_slowdown: bool = False


FAULTS = {
    "kill": Fault("A member is killed", lambda c, h: c.signal([h.member], signal.SIGKILL)),
    "silent": Fault("A member goes silent", lambda c, h: c.signal([h.member], signal.SIGSTOP)),
    "silent-host": Fault(
        "The host of the head and the leader goes silent",
        lambda c, h: c.signal(h.processes, signal.SIGSTOP),
        hits_leader=True,
    ),
    "hung-disk": Fault("A member's disk hangs", lambda c, h: c.delay_syncs([h.member], HANG_S)),
    "hung-host-disk": Fault(
        "The disk of the head and the leader hangs",
        lambda c, h: c.delay_syncs(h.processes, HANG_S),
        hits_leader=True,
    ),
    "slow-disk": Fault(
        "A member's fsyncs take 300 ms",
        lambda c, h: c.delay_syncs([h.member], 0.3),
        is_slowdown=True,
    ),
    "very-slow-disk": Fault(
        "A member's fsyncs take 3 s", lambda c, h: c.delay_syncs([h.member], 3.0), is_slowdown=True
    ),
    "slow-link": Fault(
        "A member's round trip takes 300 ms", lambda c, h: h.relay.delay(0.3), is_slowdown=True
    ),
}


@dataclass(frozen=True)
class Result:
    seconds: float
    errors: int


async def measure(cluster: Cluster, fault: Fault, turn: int) -> Result:
    await cluster.start()
    victim = await cluster.choose_victim(fault.hits_leader, turn)
    others = [host for host in cluster.hosts if host is not victim]
    async with Load(cluster, others) as load:
        # Periodic timers must not always be in the same phase at the fault.
        await asyncio.sleep(WARM_UP_S + turn * 0.13 % 1)
        usual = load.count_since(load.now() - 2 * WINDOW_S) / 2
        began, errors = load.now(), load.errors
        await fault.inject(cluster, victim)
        healed = began + PATIENCE_S
        await asyncio.sleep(2 * WINDOW_S)
        while load.now() < began + PATIENCE_S:
            if load.count_since(load.now() - WINDOW_S) >= HEALED_SHARE * usual:
                healed = load.now()
                break
            await asyncio.sleep(0.05)
        seconds = healed - began if fault.is_slowdown else load.longest_gap_since(began)
        return Result(min(seconds, PATIENCE_S), load.errors - errors)


async def run(args: argparse.Namespace) -> None:
    stores: dict[str, Callable[[Path], Cluster]] = {"catena": lambda at: Catena(args.catena, at)}
    if args.etcd:
        stores["etcd"] = lambda at: Etcd(args.etcd, at)
    jobs = asyncio.Semaphore(args.jobs)

    async def one_try(store: str, name: str, turn: int) -> Result:
        async with jobs:
            with tempfile.TemporaryDirectory() as directory:
                async with stores[store](Path(directory)) as cluster:
                    result = await measure(cluster, FAULTS[name], turn)
        print(f"{store}, {name}, try {turn + 1}: {result.seconds:.2f} s", file=sys.stderr)
        return result

    for name in args.faults:
        for store in stores:
            async with asyncio.TaskGroup() as group:
                tries = [group.create_task(one_try(store, name, n)) for n in range(args.tries)]
            report(args.output, store, name, [task.result() for task in tries])


def report(output: str, store: str, name: str, results: list[Result]) -> None:
    times = [result.seconds for result in results]
    worst, median = round(max(times), 2), round(statistics.median(times), 2)
    errors, has_healed = sum(result.errors for result in results), worst < PATIENCE_S
    if output == "json":
        row = {"store": store, "fault": name, "worst_s": worst, "median_s": median}
        print(json.dumps(row | {"healed": has_healed, "errors": errors}), flush=True)
        return
    figure = f"worst {worst} s" if has_healed else f"not healed after {PATIENCE_S:.0f} s"
    description = FAULTS[name].description
    print(f"{description:<48} {store:<7} {figure}, median {median} s, {errors} errors", flush=True)


def fault_names(text: str) -> list[str]:
    names = text.split(",")
    if unknown := [name for name in names if name not in FAULTS]:
        raise argparse.ArgumentTypeError(f"unknown {unknown[0]!r}: use {', '.join(FAULTS)}")
    return names


def positive(text: str) -> int:
    if not text.isdigit() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text!r} is not a whole number from 1")
    return int(text)


def main() -> None:
    parser = argparse.ArgumentParser(
        "bench/heal", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("catena", help="the catena executable")
    parser.add_argument("--etcd", help="an etcd executable to compare with")
    parser.add_argument("--faults", type=fault_names, default=list(FAULTS), help=", ".join(FAULTS))
    parser.add_argument("--tries", type=positive, default=10, help="tries per fault (10)")
    parser.add_argument("--jobs", type=positive, default=1, help="tries that run at once (1)")
    parser.add_argument("--output", choices=["text", "json"], default="text")
    args = parser.parse_args()
    needed = [args.catena, args.etcd, any("disk" in name for name in args.faults) and "strace"]
    for program in needed:
        if program and not shutil.which(program):
            parser.error(f"{program} is not an executable: build or install it")
    try:
        asyncio.run(run(args))
    except* StartError as errors:
        sys.exit(f"bench/heal: {errors.exceptions[0]}")


main()
