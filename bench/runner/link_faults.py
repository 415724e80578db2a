"""The failed links, ports and zones of `bench/run heal`. The rounds take turns among their cases.

A host is named by its position in the chain. In etcd and with zones, the order is arbitrary.
"""

import itertools
from collections.abc import Sequence
from dataclasses import dataclass

from runner.network import Connection
from runner.stores import VOTERS, RoutedHost

HEAD, MIDDLE, TAIL = range(3)
NAMES = ["head", "middle", "tail"]


@dataclass(frozen=True)
class Case:
    # The hosts that the fault hits. The clients use the others.
    victims: tuple[int, ...]
    leader: int

    def __str__(self) -> str:
        return f"{'-'.join(NAMES[it] for it in self.victims)}, leader at the {NAMES[self.leader]}"


def cases(*victims: tuple[int, ...]) -> list[Case]:
    return [Case(it, leader) for it in victims for leader in (HEAD, MIDDLE, TAIL)]


ONE_WAY = cases(*itertools.permutations((HEAD, MIDDLE, TAIL), 2))
CASES = {
    "link": cases((HEAD, MIDDLE), (MIDDLE, TAIL), (HEAD, TAIL)),
    # The first eight are between neighbors and involve the leader; the next two do not involve it.
    "one-way-link": sorted(
        ONE_WAY, key=lambda it: (MIDDLE not in it.victims, it.leader not in it.victims)
    ),
    "node-port": cases((HEAD,), (MIDDLE,), (TAIL,)),
    "master-port": cases((HEAD,), (MIDDLE,), (TAIL,)),
    "zone": [Case((it,), it) for it in (HEAD, MIDDLE, TAIL)],
}


def case(fault: str, turn: int) -> Case:
    return CASES[fault][turn % len(CASES[fault])]


def victims(fault: str, case: Case, hosts: Sequence[RoutedHost]) -> list[RoutedHost]:
    if fault == "zone":
        return list(hosts[case.leader :: VOTERS])
    return [hosts[position] for position in case.victims]


def connections(fault: str, hit: list[RoutedHost], others: list[RoutedHost]) -> list[Connection]:
    """Returns the connections that fail."""
    if fault == "node-port":
        return [(host.ip, hit[0].peer) for host in others]
    if fault == "master-port":
        return [(host.ip, hit[0].master) for host in others]
    links = list(itertools.product(hit, others)) if fault == "zone" else [(hit[0], hit[1])]
    if fault != "one-way-link":
        links += [(b, a) for a, b in links]
    return [(a.ip, address) for a, b in links for address in (b.peer, b.master)]
