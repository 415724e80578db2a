"""The jobs that Celery, RQ, Sidekiq and BullMQ lose when a server is killed, frozen or full.

Each fault gets three new servers, on which all libraries run at once. A job is lost if its
enqueueing was confirmed and it never runs. Redis has two replicas, three sentinels and
`appendfsync always`. Its primary has all roles of the first three faults, so it gets the next two.

faults:
  head       kills the head of the chain, to which no client is connected
  producer   kills the producers' node, and a load balancer sends them to another
  worker     the same for the workers' node
  primary    all clients use Sentinel; kills the server that it names
  lag        the same, after a second in which replication traffic is held back for five seconds
  outage     freezes the head and all masters for eight seconds
  quota      the workers start in a database that is over its quota, while clients keep writing

Needs `.ci/install-clients python-clients node-clients sidekiq`. A fault takes up to three minutes.

examples:
  bench/run job-loss target/release/catena --redis redis-server
  bench/run job-loss target/release/catena --faults worker --libraries bullmq
"""

import signal
import socket
import time
from argparse import Namespace
from collections.abc import Callable
from dataclasses import dataclass

from runner.arguments import Parser, executable
from runner.jobs import LIBRARIES, Jobs, require_libraries
from runner.process import BenchError, Scope, free_address, host_and_port, seconds_until
from runner.relay import Relay
from runner.report import Rows, note
from runner.stores import Catena, Host
from runner.systems import REDIS, start_resp

# In the order of their victims in the chain.
NODE_FAULTS = ["head", "producer", "worker"]
SENTINEL_FAULTS = ["primary", "lag"]
# Processes of Celery, threads of Sidekiq and workers of BullMQ. RQ has one worker.
WORKERS = 4
# The length of a job, which lets a backlog form.
JOB_MS = 50
# The producers stay this many jobs ahead of the workers, in steps of BATCH.
BACKLOG, BATCH = 50, 10
# Time without progress after which a producer adds one job, in case its entire backlog is lost.
PROBE_S = 10
LAG_S, LAG_DELAY_S = 1, 5
OUTAGE_S = 8
# Time without progress after which a job counts as lost. RQ and BullMQ recover a job after about
# 70 s, Celery after 30 s, and Sidekiq never.
RECOVERY_S = {"celery": 45, "rq": 100, "sidekiq": 20, "bullmq": 100}
# Time after which a phase counts as hung.
PHASE_S = 180


@dataclass
class Servers:
    produce_at: list[str]
    work_at: list[str]
    replication: list[Relay]
    inject: Callable[[], None]


def add_flags(parser: Parser) -> None:
    parser.add_argument("--redis", type=executable, metavar="PATH", help="its server")
    parser.names("--faults", [*NODE_FAULTS, *SENTINEL_FAULTS, "outage", "quota"])
    parser.names("--libraries", LIBRARIES)
    parser.number("--jobs", 50, "jobs that each library runs before the fault, and after it")


def relay_to(scope: Scope, target: str) -> Relay:
    relay = Relay(scope)
    relay.target = target
    return relay


def primary(hosts: list[Host]) -> Host:
    with socket.create_connection(host_and_port(hosts[0].client), PHASE_S) as sentinel:
        sentinel.sendall(b"SENTINEL GET-MASTER-ADDR-BY-NAME catena\r\nQUIT\r\n")
        reply = sentinel.makefile().read().split()
    for host in hosts:
        if str(host_and_port(host.client)[1]) in reply:
            return host
    raise BenchError(f"a sentinel names no node, but replies {reply}: lower the machine's load")


def freeze(hosts: list[Host], head: Host) -> None:
    frozen = [head.processes[-1], *(host.processes[0] for host in hosts)]
    for process in frozen:
        process.send_signal(signal.SIGSTOP)
    try:
        time.sleep(OUTAGE_S)
    finally:
        for process in frozen:
            process.send_signal(signal.SIGCONT)


def call(address: str, line: str) -> str:
    """Returns the first line of a command's reply."""
    with socket.create_connection(host_and_port(address), PHASE_S) as server:
        server.sendall(f"{line}\r\n".encode())
        return server.makefile().readline()


def fill(host: Host) -> None:
    def is_full() -> bool:
        call(host.client, "CONFIG SET maxmemory 1mb")
        return call(host.client, "SET filler 1").startswith("-OOM")

    call(host.client, "SETRANGE ballast 2000000 x")
    host.processes[-1].wait_until("a full database", is_full)


def start_catena(scope: Scope, binary: str, fault: str) -> Servers:
    cluster = scope.enter_context(Catena(binary))
    hosts = [Host(cluster, number, is_relayed=fault == "lag") for number in (1, 2, 3)]
    cluster.start_hosts(hosts)
    if fault in SENTINEL_FAULTS:
        nodes, relays = [host.client for host in hosts], [host.relay for host in hosts]
        return Servers(nodes, nodes, relays, primary(hosts).processes[-1].kill)
    chain = cluster.chain(hosts)
    if fault == "outage":
        return Servers([chain[1].client], [chain[2].client], [], lambda: freeze(hosts, chain[0]))
    if fault == "quota":
        return Servers([chain[1].client], [chain[2].client], [], lambda: fill(chain[0]))
    victim = chain[NODE_FAULTS.index(fault)]
    producers, workers = (relay_to(scope, host.client) for host in chain[1:])

    def kill() -> None:
        if cluster.chain(hosts) != chain:
            raise BenchError("the chain changed before the fault: lower the machine's load")
        victim.processes[-1].kill()
        for balancer in (producers, workers):
            if balancer.target == victim.client:
                balancer.target = chain[0].client

    return Servers([producers.address], [workers.address], [], kill)


def start_sentinel(scope: Scope, binary: str, monitored: str) -> str:
    host, port = host_and_port(address := free_address())
    (config := scope.dir / f"sentinel-{port}.conf").write_text(
        f"bind {host}\nport {port}\n"
        f"sentinel monitor catena {monitored.replace(':', ' ')} 2\n"
        "sentinel down-after-milliseconds catena 1000\n"
    )
    sentinel = scope.spawn(binary, config, "--sentinel")
    sentinel.wait_until("two replicas", lambda: config.read_text().count("known-replica") == 2)
    return address


def start_redis(scope: Scope, binary: str, fault: str) -> Servers:
    [address] = start_resp(scope, "Redis", binary, "Ready to accept connections", *REDIS).endpoints
    server, relay = scope.processes[-1], relay_to(scope, address)
    words = [*REDIS, "--replicaof", *host_and_port(relay.address)]
    for name in ("first", "second"):
        start_resp(scope, name, binary, "sync: Finished with success", *words)
    sentinels = [start_sentinel(scope, binary, address) for _ in range(3)]
    last = scope.processes[-1]
    last.wait_until("its peers", lambda: last.out.read_text().count("+sentinel ") >= 2)
    return Servers(sentinels, sentinels, [relay], server.kill)


class Traffic:
    """Keeps the producers and workers of several libraries busy."""

    def __init__(self, queues: list[Jobs]) -> None:
        self.queues, self.is_producing = queues, True
        self.active_at = dict.fromkeys(queues, time.monotonic())

    def idle_s(self, jobs: Jobs) -> float:
        return time.monotonic() - self.active_at[jobs]

    def step(self, jobs: Jobs) -> None:
        before = len(jobs.done), jobs.submitted
        jobs.update()
        jobs.supervise()
        if self.is_producing and not jobs.is_enqueueing():
            if jobs.submitted < max(jobs.done, default=0) + BACKLOG:
                jobs.submit(BATCH)
            elif self.idle_s(jobs) > PROBE_S:
                jobs.submit(1)
        if before != (len(jobs.done), jobs.submitted):
            self.active_at[jobs] = time.monotonic()

    def run_until(self, what: str, holds: Callable[[Jobs], bool]) -> None:
        def holds_for_all() -> bool:
            for jobs in self.queues:
                self.step(jobs)
            return all(map(holds, self.queues))

        note(f"  waiting for {what}")
        if seconds_until(holds_for_all, PHASE_S, 0.05) is None:
            raise min(self.queues, key=holds).worker.error(f"ran for {PHASE_S} s without {what}")

    def run_new_jobs(self, count: int) -> None:
        first = {jobs: jobs.submitted for jobs in self.queues}
        self.run_until(
            f"{count} new jobs",
            lambda jobs: sum(number >= first[jobs] for number in jobs.done) >= count,
        )

    def drain(self) -> None:
        self.is_producing = False
        self.run_until("the producers", lambda jobs: not jobs.is_enqueueing())
        self.run_until(
            "the last jobs",
            lambda jobs: not jobs.missing() or self.idle_s(jobs) > RECOVERY_S[jobs.library],
        )


def drain_full_database(traffic: Traffic, servers: Servers, count: int) -> None:
    for jobs in traffic.queues:
        jobs.worker.kill()
        jobs.worker.wait()
        jobs.submit(count)

    def has_backlog() -> bool:
        for jobs in traffic.queues:
            jobs.update()
        return not any(jobs.is_enqueueing() for jobs in traffic.queues)

    traffic.queues[0].producer.wait_until("a backlog", has_backlog)
    servers.inject()
    for jobs in traffic.queues:
        jobs.worker = jobs.start("work", servers.work_at)
        jobs.submit(BATCH)
    traffic.is_producing = False

    def is_drained(jobs: Jobs) -> bool:
        call(servers.work_at[0], f"SET filler:{time.monotonic()} {'x' * 50_000}")
        return not jobs.missing() or traffic.idle_s(jobs) > RECOVERY_S[jobs.library]

    traffic.active_at = dict.fromkeys(traffic.queues, time.monotonic())
    traffic.run_until("the backlog", is_drained)


def run_through_fault(traffic: Traffic, servers: Servers, count: int, fault: str) -> None:
    traffic.run_new_jobs(count)
    if fault == "lag":
        for relay in servers.replication:
            relay.delay_s = LAG_DELAY_S
        end = time.monotonic() + LAG_S
        traffic.run_until("the lag", lambda _: time.monotonic() > end)
    servers.inject()
    for relay in servers.replication:
        relay.delay_s = 0
    traffic.run_new_jobs(count)


def measure(args: Namespace, scope: Scope, servers: Servers, fault: str) -> Rows:
    addresses = servers.produce_at, servers.work_at
    traffic = Traffic([Jobs(scope, name, WORKERS, *addresses, JOB_MS) for name in args.libraries])
    if fault == "quota":
        drain_full_database(traffic, servers, args.jobs)
    else:
        run_through_fault(traffic, servers, args.jobs, fault)
    traffic.drain()
    for jobs in traffic.queues:
        yield {
            "library": jobs.library,
            "confirmed": len(jobs.confirmed),
            "lost": jobs.missing(),
            "repeated": len(jobs.done) - len(set(jobs.done)),
            "enqueue_errors": len(jobs.failed),
            "worker_restarts": jobs.restarts,
        }


def run(args: Namespace) -> Rows:
    require_libraries(args.libraries)
    systems = [("Catena", start_catena, args.binary), ("Redis", start_redis, args.redis)]
    for fault in args.faults:
        for name, start, binary in systems:
            if binary and (name == "Catena" or fault in SENTINEL_FAULTS):
                note(f"{name}: {fault}")
                with Scope() as scope:
                    for row in measure(args, scope, start(scope, binary, fault), fault):
                        yield {"fault": fault, "system": name} | row
