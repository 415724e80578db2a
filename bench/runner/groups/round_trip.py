"""Elections and failover with a delay on every connection, including the CLI's.

A connection pays one round trip for its handshake. A missing time means that the event did not
happen within 25 s. A leader failover that did not happen counts as 25 s.

examples:
  bench/run round-trip target/debug/catena
  bench/run round-trip target/debug/catena --rtts 500 --election-timeout 1500ms
"""

from argparse import Namespace
from collections.abc import Callable
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException

from runner.arguments import Parser
from runner.cluster import Cluster
from runner.process import free_address, seconds_until, sleep
from runner.relay import Relay
from runner.report import Row, Rows, note, spread

PATIENCE_S = 25
IDS = (1, 2, 3)


def add_flags(parser: Parser) -> None:
    parser.numbers("--rtts", "0,100,200,300,400", "round-trip times in ms", least=0)
    parser.number("--rounds", 5, "kills of the leading master")
    parser.add_argument("--election-timeout", metavar="DURATION", help="for the masters")
    parser.add_argument("--settings", metavar="FILE", help="cluster settings in TOML")


def metric(address: str, name: str) -> int:
    with suppress(OSError, HTTPException), closing(HTTPConnection(address, timeout=2)) as http:
        http.request("GET", "/metrics")
        for line in http.getresponse():
            if line.startswith(f"catena_master_{name} ".encode()):
                return int(line.split()[1])
    return 0


def timed(holds: Callable[[], object]) -> float | None:
    return seconds_until(holds, PATIENCE_S, 0.02)


def measure(args: Namespace, cluster: Cluster, rtt_s: float) -> Row:
    relays = {(kind, n): Relay(cluster, rtt_s) for kind in ("node", "master") for n in IDS}
    http = {n: free_address() for n in IDS}
    cluster.masters = [relays["master", n].address for n in IDS]
    cluster.env["CATENA_ENDPOINTS"] = ",".join(relay.address for relay in relays.values())
    running = {}

    def serve(kind: str, n: int) -> None:
        options: Row = dict(listen=relays[kind, n].target, advertise=relays[kind, n].address)
        if kind == "master":
            options |= dict(http=http[n], bootstrap=True, settings=args.settings)
            options["election_timeout"] = args.election_timeout
        running[kind, n] = cluster.serve(kind, n, **options)

    def leader() -> int | None:
        for process in running.values():
            process.check_running()
        return next((n for n in IDS if metric(http[n], "is_leader")), None)

    def term() -> int:
        return max(metric(http[n], "raft_term") for n in IDS)

    def kill(kind: str, n: int) -> None:
        process = running.pop((kind, n))
        process.kill()
        process.wait()

    for kind, n in sorted(relays):
        serve(kind, n)
    row: Row = {"first_leader_s": timed(leader)}
    if not leader():
        return row
    row["chain_healthy_s"], first_term = timed(cluster.is_healthy), term()
    row["puts_of_3"] = sum(cluster.start("put", "k", "v").succeeds() for _ in range(3))
    row["gets_of_3"] = sum(cluster.start("get", "k").succeeds() for _ in range(3))
    row["healthy_of_10"] = sum(cluster.is_healthy() for _ in range(10))
    row["needless_elections"] = term() - first_term
    row["transfer_works"] = cluster.start("master", "transfer").succeeds()
    failovers = []
    for _ in range(args.rounds):
        sleep(2 + 4 * rtt_s)
        if not (old := leader()):
            break
        kill("master", old)
        failovers.append(timed(leader) or PATIENCE_S)
        serve("master", old)
    row |= {"new_leader_s": spread(failovers) if failovers else None, "put_after_kill_s": None}
    sleep(5)
    if members := [it["node"] for chain in cluster.status()["chains"] for it in chain["members"]]:
        kill("node", members[len(members) // 2])
        row["put_after_kill_s"] = timed(lambda: cluster.start("put", "k", "w").succeeds())
    return row


def run(args: Namespace) -> Rows:
    for rtt_ms in args.rtts:
        note(f"round trips of {rtt_ms} ms")
        with Cluster(args.binary) as cluster:
            yield {"rtt_ms": rtt_ms} | measure(args, cluster, rtt_ms / 1000)
