"""Fencing tokens and checkpoints: their format, their order in the log, and their durability."""

import asyncio

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorumlog.errors import (
    InvalidArgument,
    NotLeader,
    OffsetOutOfRange,
    OutcomeUnknown,
    ProtocolError,
    StaleFencingToken,
)
from quorumlog.replication.config import ReplicationConfig
from quorumlog.server.partition.client_state import (
    EMPTY,
    MAX_CHECKPOINTS,
    MAX_FENCING_TOKEN,
    ClientState,
    check_checkpoint_name,
)
from quorumlog.server.partition.client_state_commands import (
    ForgetCheckpoint,
    RaiseFence,
    SetCheckpoint,
    decode_client_state_command,
    is_client_state_command,
)
from quorumlog.server.partition.leader import ClientStateHandler, LedPartition
from quorumlog.server.partition.machine import PartitionMachine
from quorumlog.server.partition.start_command import StartCommand
from quorumlog.types import Index, NodeId, Offset
from support.replica_cluster import Cluster, draft
from support.virtual_time import simulated
from support.waiting import until

names = st.text(st.characters(categories=("L", "N")), min_size=1, max_size=20)
offsets = st.integers(0, (1 << 63) - 1).map(Offset)
tokens = st.integers(1, MAX_FENCING_TOKEN)


@pytest.mark.long
@given(st.integers(0, MAX_FENCING_TOKEN), st.dictionaries(names, offsets, max_size=5))
def test_client_state_is_decoded_whatever_order_its_checkpoints_were_set_in(
    token: int, checkpoints: dict[str, Offset]
) -> None:
    client_state = ClientState(token, checkpoints)
    encoded = client_state.encode()
    assert ClientState.decode(memoryview(encoded)) == client_state
    assert ClientState(token, dict(reversed(checkpoints.items()))).encode() == encoded
    assert StartCommand.decode(
        StartCommand(Offset(1), Index(2), 3, client_state).encode()
    ) == StartCommand(Offset(1), Index(2), 3, client_state)
    for wrong in (encoded[:-1], encoded + b"\0"):
        with pytest.raises(ProtocolError):
            ClientState.decode(wrong)


commands = st.one_of(
    tokens.map(RaiseFence),
    st.builds(SetCheckpoint, names, offsets, st.booleans()),
    names.map(ForgetCheckpoint),
)


@given(commands)
def test_a_client_state_command_is_decoded_as_it_was_encoded(
    command: RaiseFence | SetCheckpoint | ForgetCheckpoint,
) -> None:
    encoded = command.encode()
    assert is_client_state_command(memoryview(encoded))
    assert decode_client_state_command(memoryview(encoded)) == command


def test_the_bytes_are_those_of_version_1() -> None:
    assert RaiseFence(7).encode().hex() == "514c4301" + "01" + "0700000000000000"
    advance = SetCheckpoint("a", Offset(3))
    assert advance.encode().hex() == "514c4301" + "02" + "0300000000000000" + "61"
    client_state = ClientState(7, {"a": Offset(3)})
    assert client_state.encode().hex() == (
        "0700000000000000" + "01000000" + "0100" + "61" + "0300000000000000"
    )
    for wrong in ("514c4302", "514c430100", "514c4301010700000000000000" + "61"):
        with pytest.raises(ProtocolError):
            decode_client_state_command(bytes.fromhex(wrong))


def test_a_checkpoint_moves_back_only_with_rewind_and_a_fencing_token_never() -> None:
    client_state = SetCheckpoint("a", Offset(5)).applied_to(EMPTY)
    assert SetCheckpoint("a", Offset(4)).applied_to(client_state) is client_state
    assert SetCheckpoint("a", Offset(4), rewind=True).applied_to(client_state).checkpoints == {
        "a": 4
    }
    assert ForgetCheckpoint("a").applied_to(client_state) == EMPTY
    fenced = RaiseFence(9).applied_to(client_state)
    assert RaiseFence(8).applied_to(fenced) == fenced


@pytest.mark.parametrize("name", ["", "x" * 201, "é" * 101, "a\nb", "\ud800"])
def test_an_invalid_checkpoint_name_is_refused(name: str) -> None:
    with pytest.raises(InvalidArgument, match="checkpoint"):
        check_checkpoint_name(name)


class ReplicatedPartition:
    """Three replicas of a partition, and a client state handler for each."""

    def __init__(self) -> None:
        self.cluster = Cluster(3, machine=PartitionMachine)

    async def open(self) -> None:
        await self.cluster.open(ReplicationConfig())
        await self.cluster.leader()

    def led_by(self, node: NodeId) -> LedPartition:
        replica = self.cluster.replicas[node]
        if not replica.serving:
            raise NotLeader()
        machine = replica.state_machine
        assert isinstance(machine, PartitionMachine)
        return LedPartition(replica.group, replica, machine, lambda: None)

    async def led(self) -> LedPartition:
        leader = await self.cluster.leader()
        node = next(name for name, each in self.cluster.replicas.items() if each is leader)
        return self.led_by(node)

    async def handler(self) -> ClientStateHandler:
        led = await self.led()
        return ClientStateHandler(lambda topic, partition, topic_id: led, lambda group: None)

    async def hand_over(self) -> None:
        led = await self.led()
        before = led.replica
        others = [node for node, each in self.cluster.replicas.items() if each is not before]
        before.transfer_leadership(others[0])
        await until(lambda: self.cluster.replicas[others[0]].serving, 10)


@simulated
async def test_an_older_fencing_token_is_refused_once_a_newer_one_is_proposed() -> None:
    cluster = ReplicatedPartition()
    await cluster.open()
    led, handler = await cluster.led(), await cluster.handler()
    handler.admit(led, 5)
    newest = led.append(draft(b"by 5"))
    # Neither command is committed yet.
    with pytest.raises(StaleFencingToken) as caught:
        handler.admit(led, 4)
    assert (caught.value.token, caught.value.newest) == (4, 5)
    handler.admit(led, 5)
    await newest
    assert led.machine.client_state.fencing_token == 5
    assert await handler.fence("t", 0, 6) == 6
    with pytest.raises(StaleFencingToken):
        handler.admit(led, 5)
    with pytest.raises(StaleFencingToken):
        await handler.fence("t", 0, 5)
    for wrong in (0, -1, MAX_FENCING_TOKEN + 1):
        with pytest.raises(InvalidArgument):
            await handler.fence("t", 0, wrong)


@simulated
async def test_client_state_survives_a_change_of_leader_and_a_restart_of_all_nodes() -> None:
    cluster = ReplicatedPartition()
    await cluster.open()
    handler = await cluster.handler()
    led = await cluster.led()
    await led.append(draft(b"a record"))
    await handler.fence("t", 0, 3)
    assert (await handler.set_checkpoint("t", 0, "billing", 1, rewind=False)).offset == 1
    assert (await handler.set_checkpoint("t", 0, "billing", 0, rewind=False)).offset == 1
    await handler.set_checkpoint("t", 0, "mail", 0, rewind=False)
    await handler.forget_checkpoint("t", 0, "mail")
    expected = ClientState(3, {"billing": Offset(1)})
    await cluster.hand_over()
    handler = await cluster.handler()
    assert await handler.client_state("t", 0) == expected
    with pytest.raises(StaleFencingToken):
        handler.admit(await cluster.led(), 2)
    for node in cluster.cluster.nodes:
        cluster.cluster.power_cut(node)
    await cluster.cluster.open(ReplicationConfig())
    handler = await cluster.handler()
    assert await handler.client_state("t", 0) == expected


@simulated
async def test_a_token_that_was_lost_with_its_leader_does_not_refuse_later_ones() -> None:
    cluster = ReplicatedPartition()
    await cluster.open()
    led, handler = await cluster.led(), await cluster.handler()
    node = next(name for name, each in cluster.cluster.replicas.items() if each is led.replica)
    cluster.cluster.wire.cut = {node}
    lost = asyncio.ensure_future(handler.fence("t", 0, 9))
    await asyncio.sleep(0)
    assert led.machine.latest_client_state.fencing_token == 9
    await asyncio.wait([lost])
    with pytest.raises(OutcomeUnknown):
        lost.result()
    assert led.machine.latest_client_state.fencing_token == 0
    cluster.cluster.wire.cut = set()
    second = await cluster.led()
    assert second.replica is not led.replica
    await (await cluster.handler()).fence("t", 0, 4)
    await asyncio.sleep(5)
    assert led.machine.client_state.fencing_token == 4


@simulated
async def test_a_deposed_leader_does_not_refuse_a_checkpoint_as_out_of_range() -> None:
    cluster = ReplicatedPartition()
    await cluster.open()
    led, handler = await cluster.led(), await cluster.handler()
    cluster.cluster.wire.cut = {cluster.cluster.node_of(led.replica)}
    raft = ReplicationConfig().raft
    await asyncio.sleep((raft.lease_fraction + 0.1) * raft.election_timeout_s)
    assert led.replica.serving
    # The new leader may have the record that was read. The old one knows of neither.
    with pytest.raises(NotLeader):
        await handler.set_checkpoint("t", 0, "a", 1, rewind=False)


@simulated
async def test_an_invalid_checkpoint_is_refused_with_the_reason() -> None:
    cluster = ReplicatedPartition()
    await cluster.open()
    handler = await cluster.handler()
    with pytest.raises(OffsetOutOfRange):
        await handler.set_checkpoint("t", 0, "a", 1, rewind=False)
    with pytest.raises(InvalidArgument):
        await handler.set_checkpoint("t", 0, "", 0, rewind=False)
    led = await cluster.led()
    for number in range(MAX_CHECKPOINTS):
        led.machine.command_appended(SetCheckpoint(f"name-{number}", Offset(0)))
    await handler.set_checkpoint("t", 0, "name-0", 0, rewind=False)
    with pytest.raises(InvalidArgument, match="already has 1000 checkpoints"):
        await handler.set_checkpoint("t", 0, "one more", 0, rewind=False)
