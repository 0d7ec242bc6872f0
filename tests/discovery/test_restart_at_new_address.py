"""A killed node that restarts at another address tells memberlist's agents so that they accept it:
first that it has left the old address, then the new one."""

import pytest

from quorumlog._base.ports import MemberState
from quorumlog.discovery.core.gossip_core import GossipCore
from quorumlog.discovery.core.output import SendPacket
from quorumlog.discovery.wire.messages import (
    Address,
    Alive,
    Dead,
    MemberRecord,
    PacketMessage,
    PushPull,
    Status,
)
from quorumlog.discovery.wire.packet import decode_packet
from quorumlog.discovery.wire.tags import encode_tags
from sim.gossip.lone_member import HERE, THERE, lone_core
from sim.gossip.network import MakeNetwork

OLD_ADDRESS: Address = ("10.0.0.9", 7946)


def receive_old_state(
    node: GossipCore, status: Status, incarnation: int, node_id: str = "one"
) -> None:
    """Receive the state of a peer that has this node at its old address."""
    old = Alive("me", incarnation, OLD_ADDRESS, encode_tags({"id": node_id}))
    other = MemberRecord(Alive("other", 1, THERE, b""), Status.ALIVE)
    node.receive_push_pull(PushPull((other, MemberRecord(old, status)), True), node.deadline)


def own_broadcasts(node: GossipCore) -> list[list[PacketMessage]]:
    """The messages of this node about itself, by packet, until there are no more broadcasts."""
    packets: list[list[PacketMessage]] = []
    while about_itself := next_own_packets(node):
        packets += about_itself
    return packets


def next_own_packets(node: GossipCore) -> list[list[PacketMessage]]:
    """The messages about this node in the next packets. Empty if they are only about others."""
    outputs: list[SendPacket] = []
    while not outputs:
        node.tick(node.deadline)
        outputs = [o for o in node.take_output() if isinstance(o, SendPacket)]
    about_itself = [
        [m for m in decode_packet(o.data) if isinstance(m, Alive | Dead) and m.name == "me"]
        for o in outputs
    ]
    return [messages for messages in about_itself if messages]


def declares_leave(node: GossipCore) -> bool:
    return any(isinstance(m, Dead) for messages in own_broadcasts(node) for m in messages)


@pytest.mark.parametrize("status", [Status.ALIVE, Status.SUSPECT, Status.DEAD])
def test_restarted_node_broadcasts_leave_of_old_address_below_new_incarnation(
    status: Status,
) -> None:
    node = lone_core({"id": "one"})
    receive_old_state(node, status, 5)
    packets = own_broadcasts(node)
    assert len(packets) > 1
    for messages in packets:
        here, leave = messages
        assert isinstance(here, Alive)
        assert isinstance(leave, Dead)
        assert leave.left
        assert here.address == HERE
        assert (here.incarnation, leave.incarnation) == (6, 5)


@pytest.mark.parametrize("node_id", ["another", ""])
def test_other_node_with_same_name_is_not_declared_left(node_id: str) -> None:
    node = lone_core({"id": "one"})
    receive_old_state(node, Status.ALIVE, 5, node_id)
    receive_old_state(node, Status.DEAD, 5, node_id)
    assert not declares_leave(node)


def test_node_without_id_declares_no_leave() -> None:
    node = lone_core({})
    receive_old_state(node, Status.DEAD, 5)
    assert not declares_leave(node)


def test_same_address_or_earlier_leave_causes_no_leave() -> None:
    node = lone_core({"id": "one"})
    alive = Alive("me", 5, HERE, encode_tags({"id": "one", "old": "tag"}))
    node.receive_push_pull(PushPull((MemberRecord(alive, Status.SUSPECT),), True), 0.0)
    receive_old_state(node, Status.LEFT, 5)
    assert not declares_leave(node)


def test_leave_of_old_address_is_repeated_for_outdated_peer() -> None:
    node = lone_core({"id": "one"})
    receive_old_state(node, Status.ALIVE, 5)
    assert own_broadcasts(node)
    assert own_broadcasts(node) == []
    receive_old_state(node, Status.ALIVE, 5)
    again = own_broadcasts(node)
    receive_old_state(node, Status.SUSPECT, 5)
    for packets in (again, own_broadcasts(node)):
        for here, leave in packets:
            assert (here, leave) == (own_alive(node), Dead("me", 5, "me"))


def test_outdated_peer_during_broadcast_does_not_prolong_it() -> None:
    def leaves(*, repeated: bool) -> int:
        node = lone_core({"id": "one"})
        receive_old_state(node, Status.ALIVE, 5)
        first = next_own_packets(node)
        if repeated:
            receive_old_state(node, Status.ALIVE, 5)
        return sum(
            isinstance(m, Dead) for messages in first + own_broadcasts(node) for m in messages
        )

    assert leaves(repeated=True) == leaves(repeated=False) > 0


def own_alive(node: GossipCore) -> Alive:
    [alive] = [r.alive for r in node.local_state(join=False).records if r.alive.name == "me"]
    return alive


def test_two_processes_with_same_identity_stop_declaring_leaves() -> None:
    node = lone_core({"id": "one"})
    for incarnation in (5, 10, 15):
        receive_old_state(node, Status.ALIVE, incarnation)
    own_broadcasts(node)
    receive_old_state(node, Status.ALIVE, 20)
    assert not declares_leave(node)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(20))
def test_members_never_see_restarted_node_leave(make_network: MakeNetwork, seed: int) -> None:
    network = make_network(seed=seed)
    one, *_, killed = network.start_many(5)
    names = {node.name for node in network.nodes.values()}
    assert network.run_until(lambda: network.all_agree(names), 10.0) is not None
    killed.running = False
    network.run(seed / 10)
    network.start(killed.name, seeds=[one])
    assert network.run_until(lambda: network.all_agree(names), 2.0) is not None
    network.run(30.0)
    assert network.all_know(names)
    states = {state for _, _, name, state in network.trace if name == killed.name}
    assert MemberState.LEFT not in states
