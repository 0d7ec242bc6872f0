"""Temporary faults, one-way cuts, and Serf's layer, in virtual time."""

from typing import Any

import pytest

from quorumlog._base.ports import MemberState
from quorumlog.discovery.core.output import EventReceived, Output
from sim.gossip.network import MakeNetwork, node_names


@pytest.mark.long
@pytest.mark.parametrize("loss", [0.0, 0.1])
def test_one_way_cut_of_a_link_fails_no_member(make_network: MakeNetwork, loss: float) -> None:
    network = make_network(loss=loss)
    nodes = network.start_many(6)
    network.run(10)
    network.cut(nodes[:1], nodes[1:3], both_ways=False)
    network.run(300)
    assert [entry for entry in network.trace if entry[3] is MemberState.FAILED] == []
    assert network.all_know(node_names(6))


def test_member_that_only_receives_fails_and_rejoins(
    make_network: MakeNetwork,
) -> None:
    """A member that sends nothing fails, even if it receives everything."""
    network = make_network()
    nodes = network.start_many(6)
    network.run(10)
    network.cut(nodes[:1], nodes[1:], both_ways=False)
    failed = MemberState.FAILED
    assert network.run_until(lambda: all(n.state_of("n000") is failed for n in nodes[1:]), 60)
    network.heal()
    assert network.run_until(lambda: network.all_agree(node_names(6)), 30) is not None


@pytest.mark.long
@pytest.mark.parametrize("seed", [1, 2])
def test_flapping_member_makes_no_other_member_fail(make_network: MakeNetwork, seed: int) -> None:
    """The member repeatedly pauses for 20 seconds and runs for 10."""
    network = make_network(seed=seed, loss=0.05)
    nodes = network.start_many(8)
    network.run(10)
    for _ in range(6):
        network.pause(nodes[3], 20)
        network.run(30)
    wrongly = {name for _, _, name, state in network.trace if state is MemberState.FAILED}
    assert wrongly == {"n003"}
    assert network.run_until(lambda: network.all_agree(node_names(8)), 30) is not None


@pytest.mark.long
@pytest.mark.parametrize("loss", [0.0, 0.2])
def test_event_reaches_each_member_once(make_network: MakeNetwork, loss: float) -> None:
    network = make_network(loss=loss)
    nodes = network.start_many(12)
    network.run(20)
    heard: dict[str, list[Output]] = {}
    perform = network._perform

    def listen(node: Any, output: Output) -> None:
        if isinstance(output, EventReceived):
            heard.setdefault(node.address[0], []).append(output)
        perform(node, output)

    network._perform = listen
    network.do(nodes[7], lambda core: core.send_event("deploy", b"v2", network.now))
    assert network.run_until(lambda: len(heard) == 12, 30) is not None
    network.run(20)
    assert {len(events) for events in heard.values()} == {1}


def test_member_that_crashes_after_leave_intent_has_left(
    make_network: MakeNetwork,
) -> None:
    network = make_network()
    nodes = network.start_many(5)
    network.run(30)
    network.do(nodes[2], lambda core: core.leave(network.now))
    network.run(0.15)
    nodes[2].running = False
    network.run(60)
    others = [node for node in nodes if node is not nodes[2]]
    assert {node.state_of("n002") for node in others} == {MemberState.LEFT}
    assert not any(entry[2:] == ("n002", MemberState.FAILED) for entry in network.trace)


def test_update_lost_in_all_broadcasts_arrives_by_push_pull(
    make_network: MakeNetwork,
) -> None:
    network = make_network(retransmit_multiplier=1)
    nodes = network.start_many(5)
    network.run(60)
    network.loss = 1.0
    network.do(nodes[2], lambda core: core.set_tags({"id": "n002", "rpc": "new"}, network.now))
    network.run(0.45)
    network.loss = 0.0
    assert not nodes[2].core._outbox.has_broadcasts

    def another_member_knows() -> bool:
        others = [node for node in nodes if node is not nodes[2]]
        known = [member for node in others for member in node.core.members()]
        return any(member.tags.get("rpc") == "new" for member in known)

    # The node does a push/pull with one of them by then, which broadcasts the update again.
    assert (
        network.run_until(another_member_knows, network.config.push_pull_interval_s + 1) is not None
    )
