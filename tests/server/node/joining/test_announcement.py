"""A starting node announces its identity. Only repeated refusals count."""

from collections.abc import Callable
from typing import Any

import pytest
import structlog

from quorumlog._shared.net.peer_calls import Introduction
from quorumlog.errors import DuplicateNode, NodeRemoved, Unavailable, WrongCluster
from quorumlog.protocol._pb import peer_pb2
from quorumlog.server.node.identity import Seat
from quorumlog.server.node.joining.announcement import announce, check_own_address
from quorumlog.types import NodeId
from sim.loop import SimLoop
from sim.membership import StaticMembership

HELLO = peer_pb2.Hello(cluster_id="c", node_id="a", process_id="p", address="a:1")
VOTERS = [Seat(NodeId(name), name, f"{name}:1") for name in ("a", "b", "c")]


class Answers:
    """Responds for each address, depending on the time in seconds. Addresses without an entry do
    not respond."""

    def __init__(self, loop: SimLoop, answers: dict[str, Callable[[float], str | None]]) -> None:
        self._loop = loop
        self._answers = answers

    async def call(self, address: str, method: str, request: Any, timeout_s: float = 1) -> Any:
        answers = self._answers.get(address)
        answer = None if answers is None else answers(self._loop.time())
        if answer is None:
            raise Unavailable("nobody is there")
        return peer_pb2.HelloReply(error=answer, message=answer)


def announced(
    answers: dict[str, Callable[[float], str | None]], may_be_stray: bool = True
) -> float:
    """Announce the node, and return the time in seconds at which it can start."""
    loop = SimLoop(end_s=60)
    try:
        loop.run_until_complete(
            announce(
                HELLO,
                VOTERS,
                membership=StaticMembership([]),
                calls=Answers(loop, answers),
                has_seeds=False,
                is_stray=lambda: may_be_stray,
            )
        )
        return loop.time()
    finally:
        loop.dispose()


def always(answer: str) -> Callable[[float], str]:
    return lambda now: answer


def test_a_node_starts_if_no_node_responds_or_all_accept_it() -> None:
    assert announced({}) == 0
    assert announced({"b:1": always(""), "c:1": always(WrongCluster.reason)}) == 0


@pytest.mark.parametrize("error", [WrongCluster, DuplicateNode])
def test_a_node_does_not_start_after_repeated_refusals(error: Any) -> None:
    with pytest.raises(error):
        announced({"b:1": always(error.reason)})


@pytest.mark.parametrize("error", [WrongCluster, DuplicateNode])
def test_a_temporary_refusal_does_not_count(error: Any) -> None:
    began_s = announced({"b:1": lambda now: error.reason if now < 2.5 else ""})
    assert 2.5 <= began_s < 4


def test_another_cluster_does_not_stop_a_node_that_has_peers_of_its_own() -> None:
    assert announced({"b:1": always(WrongCluster.reason)}, may_be_stray=False) == 0


def test_a_removed_node_does_not_start() -> None:
    with pytest.raises(NodeRemoved):
        announced({"b:1": lambda now: NodeRemoved.reason if now == 0 else ""})


def test_nodes_that_restart_together_ignore_another_cluster_at_an_old_address() -> None:
    """The other node does not know its cluster yet, because it is also starting."""
    stranger = always(WrongCluster.reason)
    began_s = announced(
        {"c:1": stranger, "b:1": lambda now: None if now < 1.5 else Unavailable.reason}
    )
    assert 1.5 <= began_s < 3


@pytest.mark.parametrize(
    ("at_the_address", "event", "words"),
    [
        ("a", "", ""),
        ("b", "own_address_of_another", "a:1, but node b responds at this address"),
        (
            "",
            "own_address_unreachable",
            "a:1, but does not respond at this address: nobody is there",
        ),
    ],
)
async def test_a_node_checks_its_advertised_address(
    at_the_address: str, event: str, words: str
) -> None:
    async def identify(address: str) -> Introduction:
        if not at_the_address:
            raise Unavailable("nobody is there")
        return Introduction(NodeId(at_the_address), "", address)

    with structlog.testing.capture_logs() as logs:
        await check_own_address(NodeId("a"), "a:1", identify)
    assert [line["event"] for line in logs] == ([event] if event else [])
    assert all(words in line["error"] and "`advertise`" in line["hint"] for line in logs)
