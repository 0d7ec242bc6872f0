"""Members with protocol versions 1 to 5: compatibility, and the messages that they get."""

import random
from collections.abc import Iterable

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorumlog.discovery.config import GossipConfig
from quorumlog.discovery.core.gossip_core import GossipCore
from quorumlog.discovery.core.members import MemberTable, Merge
from quorumlog.discovery.core.output import Output, SendPacket, StartStreamPing, UpdateRefused
from quorumlog.discovery.core.versions import MAX_VERSION_SETS
from quorumlog.discovery.gossip import Gossip
from quorumlog.discovery.wire.codec import encode_message, encode_push_pull
from quorumlog.discovery.wire.messages import (
    DEFAULT_VERSIONS,
    VERSIONS,
    Ack,
    Address,
    Alive,
    Dead,
    IndirectPing,
    MemberRecord,
    MessageType,
    Nack,
    Ping,
    PushPull,
    Status,
)
from quorumlog.discovery.wire.packet import decode_packet, encode_packet
from quorumlog.discovery.wire.stream import StreamDecoder
from quorumlog.errors import ProtocolError
from sim.gossip.lone_member import FAR, THERE, deliver, lone_core

FOREIGN = [
    pytest.param([7, 9, 8, 2, 5, 4], id="understands and uses only newer ones"),
    pytest.param([3, 5, 3, 2, 5, 4], id="does not understand that of this node"),
    pytest.param([1, 1, 1, 2, 5, 4], id="understands only the first"),
    pytest.param([1, 6, 6, 2, 5, 4], id="uses one that is unknown to this node"),
    pytest.param([1, 5, 0, 2, 5, 4], id="uses none"),
    pytest.param([0, 5, 2, 2, 5, 4], id="minimum of 0"),
    pytest.param([5, 1, 2, 2, 5, 4], id="minimum above maximum"),
    pytest.param([1, 5, 2, 9, 9, 9], id="another layer above memberlist"),
    pytest.param([1, 5, 2, 2, 3, 3], id="an older version of Serf"),
    pytest.param([1, 5, 2, 2, 5, 6], id="a newer version of Serf"),
    pytest.param([1, 5, 2, 0, 0, 0], id="no layer above memberlist"),
]
"""Versions that are incompatible with those of this node, ``[1, 5, 2, 2, 5, 4]``."""


def alive(
    name: str,
    address: Address = THERE,
    versions: Iterable[int] = VERSIONS,
    incarnation: int = 1,
) -> Alive:
    return Alive(name, incarnation, address, b"", bytes(versions))


def understands(version: int) -> bytes:
    """The versions of a member that understands up to ``version`` and uses 2, like this node."""
    return bytes([1, version, 2, 2, 5, 4])


def packets(outputs: Iterable[Output], to: Address) -> list[bytes]:
    return [o.data for o in outputs if isinstance(o, SendPacket) and o.address == to]


def names(node: GossipCore) -> set[str]:
    return {member.name for member in node.members()}


def alive_bytes(versions: object) -> bytes:
    fields: dict[str, object] = {"Incarnation": 1, "Node": "old", "Addr": b"\x0a\0\0\2"}
    fields |= {"Port": 7946, "Meta": b""}
    if versions is not None:
        fields["Vsn"] = versions
    return bytes([MessageType.ALIVE]) + msgpack.packb(fields, use_bin_type=False)


class TestCompatibility:
    @pytest.mark.parametrize("size", [1, 2, 3, 4, 5, 7, 16])
    def test_member_without_six_versions_raises_protocol_error(self, size: int) -> None:
        node = lone_core()
        versions = (VERSIONS * 3)[:size]
        with pytest.raises(ProtocolError):
            node.receive_packet(THERE, alive_bytes(versions), 0.0)
        state = PushPull((MemberRecord(alive("a", versions=versions), Status.ALIVE),), True)
        with pytest.raises(ProtocolError):
            StreamDecoder().feed(encode_push_pull(state))
        assert names(node) == {"me"}

    @pytest.mark.parametrize("versions", FOREIGN)
    def test_incompatible_member_in_packet_is_ignored_alone(self, versions: list[int]) -> None:
        node = lone_core()
        deliver(node, alive("a", FAR, versions), alive("b", THERE), Ping(7, "me"))
        outputs = node.take_output()
        refused = [output for output in outputs if isinstance(output, UpdateRefused)]
        assert refused == [UpdateRefused("a", FAR, bytes(versions))]
        assert refused[0].error().reason == "INCOMPATIBLE_MEMBER"
        assert names(node) == {"me", "b"}
        said = [m for data in packets(outputs, THERE) for m in decode_packet(data)]
        assert Ack(7) in said
        assert alive("b", THERE) in said
        assert not [m for m in said if isinstance(m, Alive) and m.name == "a"]

    @pytest.mark.parametrize("versions", FOREIGN)
    def test_incompatible_member_in_push_pull_is_ignored_alone(self, versions: list[int]) -> None:
        node = lone_core()
        records = (
            MemberRecord(alive("a", FAR, versions), Status.ALIVE),
            MemberRecord(alive("b", THERE), Status.ALIVE),
        )
        state = StreamDecoder().feed(encode_push_pull(PushPull(records, True)))
        assert isinstance(state, PushPull)
        node.receive_push_pull(state, 0.0)
        assert names(node) == {"me", "b"}
        assert {r.alive.name for r in node.local_state(join=False).records} == {"me", "b"}
        assert sum(isinstance(output, UpdateRefused) for output in node.take_output()) == 1

    @pytest.mark.parametrize("versions", FOREIGN)
    def test_known_member_with_new_incompatible_versions_is_unchanged(
        self, versions: list[int]
    ) -> None:
        node = lone_core()
        deliver(node, alive("a"))
        before = node.local_state(join=False)
        deliver(node, alive("a", THERE, versions, incarnation=2))
        assert node.local_state(join=False) == before

    def test_member_is_compatible_if_each_understands_versions_of_others(self) -> None:
        table = MemberTable(10)
        for name, versions, outcome in (
            ("me", VERSIONS, Merge.APPLIED),
            ("old", [1, 2, 2, 2, 5, 4], Merge.APPLIED),
            ("five", [1, 5, 5, 2, 5, 4], Merge.INCOMPATIBLE),
            ("one", [1, 5, 1, 2, 5, 4], Merge.APPLIED),
            ("from two", [2, 5, 2, 2, 5, 4], Merge.INCOMPATIBLE),
            ("serf 5", [1, 5, 2, 2, 5, 5], Merge.APPLIED),
            ("serf to 4", [1, 5, 2, 2, 4, 4], Merge.INCOMPATIBLE),
        ):
            assert table.apply_alive(alive(name, versions=versions), 0.0) is outcome, name

    def test_upgraded_member_is_not_compared_with_its_old_versions(self) -> None:
        table = MemberTable(10)
        table.apply_alive(alive("me"), 0.0)
        table.apply_alive(alive("a", versions=understands(2)), 0.0)
        newer = alive("a", versions=[1, 5, 5, 2, 5, 4], incarnation=2)
        assert table.apply_alive(newer, 0.0) is Merge.APPLIED

    def test_upgraded_member_is_compared_with_others_of_old_version(self) -> None:
        table = MemberTable(10)
        for name in ("a", "b"):
            table.apply_alive(alive(name, versions=understands(2)), 0.0)
        newer = alive("a", versions=[1, 5, 5, 2, 5, 4], incarnation=2)
        assert table.apply_alive(newer, 0.0) is Merge.INCOMPATIBLE

    def test_member_beyond_max_version_sets_is_ignored(self) -> None:
        table = MemberTable(1000)
        kinds = [bytes([1, 2 + number, 2, 2, 5, 4]) for number in range(MAX_VERSION_SETS + 1)]
        for kind in kinds[:-1]:
            assert (
                table.apply_alive(alive(f"one of {kind[1]}", versions=kind), 0.0) is Merge.APPLIED
            )
        late = alive("late", versions=kinds[-1])
        assert table.apply_alive(late, 0.0) is Merge.INCOMPATIBLE
        assert table.apply_alive(alive("late", versions=kinds[0]), 0.0) is Merge.APPLIED
        # If a member was the only one with its versions, its new ones can replace them.
        changed = alive(f"one of {kinds[1][1]}", versions=kinds[-1], incarnation=2)
        assert table.apply_alive(changed, 0.0) is Merge.APPLIED

    def test_removed_members_do_not_affect_compatibility(self) -> None:
        newest = alive("new", versions=[1, 5, 5, 2, 5, 4])
        table = MemberTable(10)
        for name in ("a", "b"):
            table.apply_alive(alive(name, versions=understands(2)), 0.0)
            table.apply_status(name, Status.LEFT, 1, 0.0)
        assert table.apply_alive(newest, 0.0) is Merge.INCOMPATIBLE
        table.prune("a")
        assert table.apply_alive(newest, 0.0) is Merge.INCOMPATIBLE
        table.reap(1.0)
        assert table.apply_alive(newest, 0.0) is Merge.APPLIED

    @pytest.mark.long
    @given(
        st.lists(
            st.tuples(
                st.sampled_from("abc"),
                st.lists(st.integers(0, 6), min_size=6, max_size=6),
                st.booleans(),
            ),
            max_size=12,
        )
    )
    def test_state_always_passes_version_check_of_memberlist(
        self, updates: list[tuple[str, list[int], bool]]
    ) -> None:
        node = lone_core()
        for incarnation, (name, versions, left) in enumerate(updates, 1):
            deliver(node, alive(name, THERE, versions, incarnation))
            if left:
                deliver(node, Dead(name, incarnation, name))
        memberlist_verifies(node.local_state(join=True).records)

    async def test_incompatible_members_are_counted(self) -> None:
        gossip = await Gossip.start(
            name="me", bind=("127.0.0.1", 0), tags={}, config=GossipConfig.local(), rng=random
        )
        try:
            state = PushPull(
                (MemberRecord(alive("a", versions=[7, 9, 8, 2, 5, 4]), Status.ALIVE),), True
            )
            gossip._core.receive_push_pull(state, gossip._loop.time())
            gossip._drain()
            assert gossip.rejected == {"INCOMPATIBLE_MEMBER": 1}
        finally:
            await gossip.close()


class TestSentMessages:
    @pytest.mark.parametrize("version", [2, 3, 4, 5])
    def test_only_members_that_accept_checksums_get_them(self, version: int) -> None:
        node = lone_core()
        deliver(node, alive("a", THERE, understands(version)), Ping(1, "me", "a", THERE))
        node.tick(node.deadline)
        while not (probes := packets(outputs := node.take_output(), THERE)):
            node.tick(node.deadline)
        for data in probes:
            assert (data[0] == MessageType.CRC) == (version >= 5)
            decode_packet(data)
        assert outputs

    def test_unknown_address_gets_no_checksum(self) -> None:
        node = lone_core()
        deliver(node, Ping(1, "me"))
        [answer] = packets(node.take_output(), THERE)
        assert answer[0] == MessageType.ACK
        assert decode_packet(answer) == [Ack(1)]

    def test_relayed_ping_has_checksum_if_its_receiver_accepts_it(self) -> None:
        for target, origin in ((2, 5), (5, 2)):
            node = lone_core()
            deliver(
                node, alive("a", FAR, understands(target)), alive("b", THERE, understands(origin))
            )
            node.take_output()
            deliver(node, IndirectPing(7, "a", FAR, True))
            [ping] = packets(node.take_output(), FAR)
            assert (ping[0] == MessageType.CRC) == (target == 5)
            node.tick(0.4)
            sent = packets(node.take_output(), THERE)
            assert {data[0] == MessageType.CRC for data in sent} == {origin == 5}
            assert Nack(7) in [message for data in sent for message in decode_packet(data)]

    def test_address_accepts_checksums_if_all_its_members_do(self) -> None:
        table = MemberTable(10)
        assert not table.accepts_checksums(THERE)
        table.apply_alive(alive("a", THERE), 0.0)
        assert table.accepts_checksums(THERE)
        table.apply_alive(alive("b", THERE, understands(4)), 0.0)
        assert not table.accepts_checksums(THERE)
        table.apply_alive(alive("b", THERE, understands(5), incarnation=2), 0.0)
        assert table.accepts_checksums(THERE)
        for name in ("a", "b"):
            table.apply_status(name, Status.LEFT, 2, 0.0)
        table.apply_alive(alive("b", FAR, understands(4), incarnation=3), 0.0)
        assert table.accepts_checksums(THERE)
        assert not table.accepts_checksums(FAR)
        table.reap(1.0)
        assert not table.accepts_checksums(THERE)

    @pytest.mark.parametrize("version", [2, 3, 4, 5])
    def test_only_relays_that_support_nacks_are_asked_for_them(self, version: int) -> None:
        requests = [
            message
            for output in failed_probe(relay=version, target=5)
            if isinstance(output, SendPacket) and output.address == FAR
            for message in decode_packet(output.data)
            if isinstance(message, IndirectPing)
        ]
        assert [request.wants_nack for request in requests] == [version >= 4]

    @pytest.mark.parametrize("version", [2, 3, 4, 5])
    def test_only_members_that_answer_tcp_pings_get_them(self, version: int) -> None:
        tried = [
            o.address
            for o in failed_probe(relay=5, target=version)
            if isinstance(o, StartStreamPing)
        ]
        assert tried == ([THERE] if version >= 3 else [])

    @pytest.mark.parametrize("wanted", [True, False])
    def test_nack_is_sent_only_if_requested(self, wanted: bool) -> None:
        node = lone_core()
        deliver(node, IndirectPing(7, "a", FAR, wanted))
        sent = []
        for _ in range(3):
            node.tick(node.deadline)
            sent += packets(node.take_output(), THERE)
        assert [decode_packet(data) for data in sent] == ([[Nack(7)]] if wanted else [])


class TestReceivedMessages:
    def test_packet_without_checksum_is_decoded(self) -> None:
        node = lone_core()
        node.receive_packet(THERE, encode_message(Ping(7, "me")), 0.0)
        [answer] = packets(node.take_output(), THERE)
        assert decode_packet(answer) == [Ack(7)]

    @pytest.mark.parametrize("versions", [None, b"", bytes(6)])
    def test_member_without_versions_gets_default_versions(self, versions: bytes | None) -> None:
        node = lone_core()
        node.receive_packet(THERE, alive_bytes(versions), 0.0)
        [record] = [r for r in node.local_state(join=False).records if r.alive.name == "old"]
        assert record.alive.versions == DEFAULT_VERSIONS
        deliver(node, Ping(7, "me"))
        [answer] = packets(node.take_output(), THERE)
        assert answer[0] != MessageType.CRC

    @pytest.mark.parametrize("version", [2, 3, 4, 5])
    def test_member_of_each_supported_version_is_added(self, version: int) -> None:
        node = lone_core()
        update = alive("a", versions=understands(version))
        deliver(node, update)
        assert MemberRecord(update, Status.ALIVE) in node.local_state(join=False).records

    def test_dead_message_without_accuser_is_applied(self) -> None:
        node = lone_core()
        deliver(node, alive("a"))
        fields = msgpack.packb({"Incarnation": 1, "Node": "a"}, use_bin_type=False)
        node.receive_packet(THERE, bytes([MessageType.DEAD]) + fields, 0.0)
        [record] = [r for r in node.local_state(join=False).records if r.alive.name == "a"]
        assert record.status is Status.DEAD


def failed_probe(*, relay: int, target: int) -> list[Output]:
    """The messages until a probe of ``target`` at THERE has failed, with a relay at FAR."""
    node = lone_core()
    deliver(
        node,
        alive("target", THERE, understands(target)),
        alive("relay", FAR, understands(relay)),
    )
    outputs: list[Output] = []
    while not any(
        isinstance(message, IndirectPing) and message.target == "target"
        for data in packets(outputs, FAR)
        for message in decode_packet(data)
    ):
        outputs = []
        now = node.deadline
        node.tick(now)
        outputs = node.take_output()
        for data in packets(outputs, FAR):
            for message in decode_packet(data):
                if isinstance(message, Ping) and message.target == "relay":
                    node.receive_packet(
                        FAR, encode_packet([encode_message(Ack(message.sequence))]), now
                    )
    return outputs


def memberlist_verifies(records: Iterable[MemberRecord]) -> None:
    """Check a state like memberlist, which accepts or refuses it as a whole."""
    said = [record.alive.versions for record in records]
    for minimum, maximum, current in ((0, 1, 2), (3, 4, 5)):
        lowest = max(versions[minimum] for versions in said)
        highest = min(versions[maximum] for versions in said)
        assert all(lowest <= versions[current] <= highest for versions in said)
