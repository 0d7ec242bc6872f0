"""Members that advertise an address at which they cannot be reached."""

import random
import socket

import structlog

from quorumlog._base.ports import Member, MemberState
from quorumlog.discovery.flapping import FLAPS, MAX_WATCHED, FlapDetector
from quorumlog.discovery.gossip import Gossip
from quorumlog.discovery.streams import push_pull
from quorumlog.discovery.wire.codec import encode_message
from quorumlog.discovery.wire.envelope import Envelope
from quorumlog.discovery.wire.messages import PushPull, Suspect
from quorumlog.discovery.wire.packet import encode_packet
from support.waiting import until


async def incarnation_of(gossip: Gossip) -> int:
    state = await push_pull(gossip.address, PushPull((), join=False), 5, Envelope())
    return state.records[0].alive.incarnation


async def test_repeatedly_suspected_node_logs_its_address() -> None:
    gossip = await Gossip.start(name="me", bind=("127.0.0.1", 0), tags={}, rng=random.Random(1))
    with (
        structlog.testing.capture_logs() as logs,
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as other,
    ):
        for _ in range(FLAPS):
            assert not logs
            before = await incarnation_of(gossip)
            other.sendto(
                encode_packet([encode_message(Suspect("me", before, "other"))]), gossip.address
            )
            while await incarnation_of(gossip) == before:
                pass
        await until(lambda: bool(logs))
    await gossip.close()
    [line] = logs
    assert line["event"] == "gossip_address_doubted"
    assert "{}:{}".format(*gossip.address) in line["error"]


def test_only_frequent_failures_of_a_member_are_logged() -> None:
    detector = FlapDetector()
    with structlog.testing.capture_logs() as logs:
        for number in range(10):
            for state in (MemberState.FAILED, MemberState.ALIVE):
                detector.update(Member("a", "10.0.0.1", 7946, state), 200.0 * number)
        for number in range(2 * MAX_WATCHED):
            detector.update(Member(f"n{number}", "10.0.0.1", 7946, MemberState.FAILED), 3000.0)
        assert not logs
        for number in range(FLAPS):
            for state in (MemberState.FAILED, MemberState.SUSPECT, MemberState.ALIVE):
                detector.update(Member("a", "10.0.0.1", 7946, state), 4000.0 + number)
    assert [line["event"] for line in logs] == ["member_keeps_failing"]
