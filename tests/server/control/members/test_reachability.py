"""Nodes probe each other's addresses, and agree on which nodes are unreachable."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final, cast

import pytest
import structlog

from quorumlog._shared.net.peer_calls import Introduction, Unreachable
from quorumlog.errors import Unavailable
from quorumlog.server.control.members.reachability import (
    MAX_PROBES,
    MAX_REPORTED,
    Peer,
    Reachability,
)
from quorumlog.types import NodeId

REFUSED: Final = "Connection refused"


@dataclass
class Network:
    """Nodes that reconcile once a second; ``says`` is the address that each node advertises."""

    says: dict[str, str]
    listens: dict[str, str] = field(default_factory=dict)
    """The node at each address; by default at the advertised address."""
    blocked: set[tuple[str, str]] = field(default_factory=set)
    """Connections from the first to the second of these nodes are refused."""
    old: set[str] = field(default_factory=set)
    """Nodes of release 0.1: they answer, but do not probe."""
    silent: set[str] = field(default_factory=set)
    """Failed nodes that gossip still sees running."""
    full: set[str] = field(default_factory=set)
    """Nodes without file descriptors: they can neither connect nor accept connections."""
    late: set[str] = field(default_factory=set)
    """Nodes on busy machines: they answer after the caller's timeout."""
    rests: bool = False
    now: float = 0.0
    asked: list[tuple[str, str]] = field(default_factory=list)
    nodes: dict[str, Reachability] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.listens = self.listens or {address: node for node, address in self.says.items()}
        for node in self.says:
            self.nodes[node] = self.make(NodeId(node))

    def make(self, node: NodeId) -> Reachability:
        def peers() -> Mapping[NodeId, Peer]:
            return {NodeId(n): Peer(n, a) for n, a in self.says.items() if n != node}

        async def identify(address: str, caller: NodeId) -> Introduction:
            self.asked.append((caller, address))
            there = self.listens.get(address)
            if there in self.late:
                self.now += 2.0
                raise Unavailable("no answer within 2 s")
            if (
                there is None
                or {caller, there} & self.full
                or there in self.silent
                or (caller, there) in self.blocked
            ):
                raise Unavailable(REFUSED)
            found = None if there in self.old else self.nodes[there].answer(caller)
            return Introduction(NodeId(there), "c", address, found)

        return Reachability(
            node_id=node,
            cluster_id=lambda: "c",
            peers=peers,
            own_address=lambda: self.says[node],
            identify=identify,
            last_contact_at=lambda node: None,
            clock=cast(Any, self),
            can_accept=lambda: node not in self.full,
            is_resting=lambda: self.rests,
        )

    def monotonic_s(self) -> float:
        return self.now

    async def run(self, seconds: int) -> None:
        for _ in range(seconds):
            for node, reachability in self.nodes.items():
                if node not in self.silent | self.old:
                    await reachability.reconcile()
            self.now += 1.0

    def unreachable(self) -> dict[str, set[str]]:
        """The nodes that each node considers unreachable."""
        return {node: set(each.unreachable()) for node, each in self.nodes.items()}


def three() -> Network:
    return Network({node: f"{node}:7400" for node in "abc"})


async def test_no_node_is_unreachable_if_all_answer() -> None:
    network = three()
    await network.run(60)
    assert network.unreachable() == {"a": set(), "b": set(), "c": set()}


async def test_resting_nodes_probe_rarely_and_at_once_after_the_rest() -> None:
    network = three()
    network.rests = True
    await network.run(70)
    network.asked.clear()
    await network.run(60)
    assert network.asked.count(("a", "b:7400")) == 2
    network.asked.clear()
    network.rests = False
    await network.run(1)
    assert len(network.asked) == 6
    await network.run(20)
    assert network.asked.count(("a", "b:7400")) == 3


async def test_all_nodes_detect_a_node_that_advertises_a_wrong_port() -> None:
    network = three()
    network.says["b"] = "b:7401"
    with structlog.testing.capture_logs() as logs:
        await network.run(6)
    assert network.unreachable() == {"a": {"b"}, "b": {"b"}, "c": {"b"}}
    assert network.nodes["b"].unreachable()[NodeId("b")] == Unreachable("b:7401", REFUSED)
    assert [line["event"] for line in logs].count("node_unreachable") == 2
    [own] = [line for line in logs if line["event"] == "not_reachable"]
    assert own["error"] == f"other nodes cannot reach this node at b:7401: {REFUSED}"
    assert "check `advertise`" in own["hint"]

    with structlog.testing.capture_logs() as logs:
        await network.run(60)
    assert len(logs) == 3, "once a minute from each node"
    network.says["b"] = "b:7400"
    with structlog.testing.capture_logs() as logs:
        await network.run(20)
    assert network.unreachable() == {"a": set(), "b": set(), "c": set()}
    assert sorted(line["event"] for line in logs) == [
        "node_reachable_again",
        "node_reachable_again",
        "reachable_again",
    ]


@pytest.mark.parametrize(
    ("address", "reason"),
    [("a:7400", "another node answers there: a"), ("b:7400", "this node itself answers there")],
)
async def test_a_node_is_unreachable_if_another_node_answers_at_its_address(
    address: str, reason: str
) -> None:
    """For example, every machine has a node at 127.0.0.1:7400, and one of them advertises that."""
    network = three()
    network.says["c"] = address
    await network.run(6)
    assert network.nodes["b"].found_here() == {NodeId("c"): Unreachable(address, reason)}
    assert network.nodes["b"].is_unreachable(NodeId("c"))


async def test_a_node_that_half_of_the_others_can_reach_is_not_unreachable() -> None:
    network = three()
    network.blocked = {("a", "b")}
    with structlog.testing.capture_logs() as logs:
        await network.run(30)
    assert network.unreachable() == {"a": set(), "b": set(), "c": set()}
    assert network.nodes["a"].found_here() == {NodeId("b"): Unreachable("b:7400", REFUSED)}
    assert {line["event"] for line in logs} == {"node_unreachable", "not_reachable"}


async def test_a_busy_node_becomes_unreachable_only_after_a_while() -> None:
    network = Network({node: f"{node}:7400" for node in "ab"})
    await network.run(20)
    network.late = {"b"}
    while network.now < 32:
        await network.run(1)
        assert not any(network.unreachable().values())
    await network.run(20)
    assert network.unreachable() == {"a": {"b"}, "b": {"b"}}
    network.late = set()
    await network.run(20)
    assert not any(network.unreachable().values())


async def test_a_failed_node_is_not_reported_as_unreachable() -> None:
    """Gossip detects the failure within ten seconds."""
    network = three()
    await network.run(20)
    network.silent = {"c"}
    with structlog.testing.capture_logs() as logs:
        await network.run(12)
    assert not logs
    del network.says["c"]
    network.nodes.pop("c")
    await network.run(30)
    assert network.unreachable() == {"a": set(), "b": set()}


async def test_nodes_of_release_0_1_are_probed_but_do_not_count_as_observers() -> None:
    network = three()
    network.old = {"a"}
    network.says["b"] = "b:7401"
    await network.run(10)
    assert network.unreachable() == {"a": set(), "b": {"b"}, "c": {"b"}}


@pytest.mark.long
async def test_the_number_of_probes_in_one_call_is_limited() -> None:
    network = Network({f"n{number:03}": f"n{number:03}:7400" for number in range(100)})
    first = network.nodes["n000"]
    await first.reconcile()
    assert len(network.asked) == MAX_PROBES
    network.now = 1000.0
    for _ in range(30):
        await first.reconcile()
        network.now += 1.0
    assert len({address for _, address in network.asked}) == 99, "every node has its turn"


async def test_an_answer_names_the_caller_first_and_is_limited() -> None:
    network = Network({f"n{number:03}": "nobody:7400" for number in range(100)})
    network.listens = {"somewhere": "n000"}
    first = network.nodes["n000"]
    for _ in range(60):
        await first.reconcile()
        network.now += 1.0
    found = first.answer("n099")
    assert len(found) == MAX_REPORTED
    assert next(iter(found)) == "n099"


@pytest.mark.parametrize("nodes", ["ab", "abc"])
async def test_a_node_without_file_descriptors_reports_itself_as_unreachable(nodes: str) -> None:
    network = Network({node: f"{node}:7400" for node in nodes})
    await network.run(20)
    network.full = {"a"}
    await network.run(1)
    assert network.unreachable()["a"] == {"a"}
    await network.run(40)
    assert all("b" not in found for found in network.unreachable().values())
    network.full = set()
    await network.run(60)
    assert not any(network.unreachable().values())


async def test_a_machine_has_one_vote_and_none_on_its_own_workers() -> None:
    workers = {"a", *(f"a+{number}-x" for number in range(1, 6))}
    network = Network({node: f"{node}:7400" for node in (*sorted(workers), "b", "c", "d")})
    network.blocked = {(other, worker) for other in "bcd" for worker in workers}
    await network.run(40)
    assert all(found == workers for found in network.unreachable().values())
    network.blocked = {(worker, "b") for worker in workers}
    await network.run(60)
    assert not any(network.unreachable().values())
