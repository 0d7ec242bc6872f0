"""Passes: what they cost, what an overload does to them, and how their groups stay independent."""

import asyncio
from collections import Counter
from dataclasses import replace

import pytest

from quorumlog.errors import OutcomeUnknown
from quorumlog.replication.core.members import Members
from quorumlog.replication.core.messages import AppendRequest, AppendResponse
from quorumlog.replication.journal.config import JournalConfig
from quorumlog.replication.quiescence.heartbeat import HEARTBEAT_GROUP, NOTICE_GROUP
from quorumlog.replication.wire import decode, encode
from sim.executor import ExecutorSpeed
from sim.network import FIRST_RESERVED_GROUP
from support.call_counts import counted_calls
from support.journal_nodes import Node, three_nodes
from support.replica_cluster import Port, Wire, draft, machine_of, values_of
from support.virtual_time import simulated
from support.waiting import until


class FrameWire(Wire):
    """Delivers frames as a whole. ``change`` may replace the messages of each."""

    def __init__(self):
        super().__init__()
        self.frames = []
        """Sender, receiver and messages of each frame of a pipeline."""
        self.change = lambda sender, receiver, messages: messages

    def port(self, node):
        return FramePort(self, node)

    def send(self, sender, receiver, messages):
        asyncio.get_running_loop().call_later(
            self.delay_s, self.deliver, sender, receiver, messages
        )

    def deliver(self, sender, receiver, messages):
        if receiver in self.handlers and not {sender, receiver} & self.cut:
            frame = [(group, memoryview(payload)) for group, payload in messages]
            self.processes[receiver].context().run(self.handlers[receiver], sender, frame)

    def raft_messages(self):
        return [
            (sender, group, decode(payload))
            for sender, _, messages in self.frames
            for group, payload in messages
            if group < FIRST_RESERVED_GROUP
        ]


class FramePort:
    def __init__(self, wire, node):
        self.wire, self.node = wire, node

    def send(self, peer, group, payload):
        self.wire.send(self.node, peer, [(group, payload)])

    def send_frame(self, peer, messages):
        self.wire.frames.append((self.node, peer, messages))
        self.wire.send(self.node, peer, self.wire.change(self.node, peer, messages))
        return True

    def on_frame(self, handler):
        self.wire.handlers[self.node] = handler


async def steady_nodes(groups, loop_flush_s=0.0):
    wire = FrameWire()
    nodes = await three_nodes(groups, loop_flush_s, wire)
    await nodes[0].write_together()
    await until(lambda: all(node.host.is_quiesced for node in nodes))
    wire.frames.clear()
    return nodes, wire


def propose(node, groups, value=b"x"):
    return [node.replica(group).propose(draft(value)) for group in groups]


def slow_down(node, work_s):
    node.host.executor.speed = ExecutorSpeed(work_s, work_s)


# -- the cost ------------------------------------------------------------------------------------


@simulated
async def test_a_pass_takes_one_frame_to_each_follower_and_one_from_it():
    nodes, wire = await steady_nodes(8)
    await nodes[0].write()
    await asyncio.sleep(0.003)
    assert sorted((sender, receiver, len(each)) for sender, receiver, each in wire.frames) == [
        ("n0", "n1", 8),
        ("n0", "n2", 8),
        ("n1", "n0", 8),
        ("n2", "n0", 8),
    ]


@simulated
async def test_commit_notices_travel_with_the_next_pass():
    nodes, wire = await steady_nodes(4)
    await nodes[0].write([1, 2])
    wire.frames.clear()
    await nodes[0].write([3, 4])
    sent = [[group for group, _ in each] for sender, _, each in wire.frames if sender == "n0"]
    assert sent == [[3, 4, NOTICE_GROUP]] * 2


@simulated
async def test_no_driver_runs_for_steady_groups():
    nodes, _ = await steady_nodes(8, loop_flush_s=0.001)
    await asyncio.sleep(1)  # until the timers of the elections have fired
    with counted_calls() as calls:
        for _ in range(3):
            await nodes[0].write()
        await asyncio.sleep(0.02)
    assert calls["Machine.apply"] == 3 * 3 * 8
    assert not any(name.startswith("CoreDriver.") for name in calls)


@pytest.mark.long
@pytest.mark.parametrize("slow_nodes", [1, 2, 3])
@simulated
async def test_slow_disks_make_passes_larger_and_cause_no_further_messages(slow_nodes):
    nodes, wire = await steady_nodes(20)
    for node in nodes[-slow_nodes:]:
        slow_down(node, 0.3)
    outcomes = []
    for step in range(200):
        if step == 50:
            wire.frames.clear()  # the leader has noticed the slow disks by now
        outcomes += propose(nodes[0], nodes[0].groups)
        await asyncio.sleep(0.02)
    await asyncio.gather(*outcomes)
    kinds = Counter(
        (type(message), bool(getattr(message, "batches", ())))
        for _, _, message in wire.raft_messages()
    )
    assert set(kinds) <= {(AppendRequest, True), (AppendRequest, False), (AppendResponse, False)}
    assert kinds[AppendRequest, False] == 0
    assert kinds.total() < 2.5 * 150 * 20, "with fast disks, a batch takes four messages"
    assert all(node.replica(1).core.quiesced for node in nodes)


# -- a pass that is partly refused ----------------------------------------------------------------


@simulated
async def test_a_group_that_refuses_its_request_does_not_hold_up_the_others():
    nodes, wire = await steady_nodes(3)
    wire.cut.add("n2")
    wire.change = lambda sender, receiver, messages: [each for each in messages if each[0] != 2]
    (lost,) = propose(nodes[0], [2], b"lost")
    await asyncio.sleep(0.002)
    wire.change = lambda sender, receiver, messages: messages
    # So large that it does not wait for the response to the lost request.
    first, refused, third = (
        *propose(nodes[0], [1]),
        *propose(nodes[0], [2], bytes(70_000)),
        *propose(nodes[0], [3]),
    )
    await asyncio.gather(first, third)
    assert any(
        isinstance(message, AppendResponse) and not message.success and group == 2
        for _, group, message in wire.raft_messages()
    )
    await asyncio.gather(lost, refused)
    await until(lambda: values_of(nodes[1].replica(2)) == values_of(nodes[0].replica(2)))


@pytest.mark.parametrize("failing", [0, 1], ids=["leader", "follower"])
@simulated
async def test_a_group_that_fails_in_a_pass_does_not_take_the_others_with_it(failing):
    nodes, wire = await steady_nodes(3)
    wire.cut.add("n2")
    replica = nodes[failing].replica(2)
    if failing:
        replica.log.append = lambda batches: 1 // 0
    else:
        machine_of(replica).apply = lambda batch: 1 // 0
    first, second, third = propose(nodes[0], [1, 2, 3])
    await asyncio.wait_for(asyncio.gather(first, third), 0.02)
    assert isinstance(replica.failure, ZeroDivisionError)
    with pytest.raises(OutcomeUnknown):
        await second


@simulated
async def test_a_damaged_message_does_not_take_the_rest_of_its_frame_with_it():
    nodes, wire = await steady_nodes(3)
    wire.change = lambda sender, receiver, messages: [(1, b"\x03"), *messages]
    await asyncio.wait_for(nodes[0].write(), 0.02)


@simulated
async def test_a_transport_that_raises_fences_only_the_group_of_that_message(monkeypatch):
    nodes = await three_nodes()
    await nodes[0].write_together()
    send = Port.send

    def send_or_raise(port, peer, group, payload):
        if group == 1:
            raise ValueError("not this one")
        send(port, peer, group, payload)

    monkeypatch.setattr(Port, "send", send_or_raise)
    first, *others = propose(nodes[0], [1, 2, 3])
    await asyncio.wait_for(asyncio.gather(*others), 0.02)
    with pytest.raises(OutcomeUnknown):
        await first


@simulated
async def test_an_error_in_a_message_between_nodes_does_not_take_its_frame_with_it(monkeypatch):
    nodes, wire = await steady_nodes(3)
    wire.change = lambda sender, receiver, messages: messages if sender == "n0" else []
    outcomes = propose(nodes[0], nodes[0].groups)
    await asyncio.sleep(0.01)
    first, *others = next(messages for sender, _, messages in wire.frames if sender == "n1")
    monkeypatch.setattr(nodes[0].host._quiescer, "receive", lambda sender, payload: 1 // 0)
    with pytest.raises(ZeroDivisionError):
        wire.deliver("n1", "n0", [first, (HEARTBEAT_GROUP, b""), *others])
    assert all(each.done() for each in outcomes)


# -- late messages ---------------------------------------------------------------------------------


@pytest.mark.parametrize("origin", ["an earlier pass", "an earlier term"])
@simulated
async def test_a_late_acknowledgement_commits_nothing(origin):
    """A frame of a broken connection may be handled after the next connection has begun."""
    nodes, wire = await steady_nodes(3)
    await nodes[0].write()
    late = next(messages for sender, _, messages in wire.frames if sender == "n1")
    if origin == "an earlier term":
        late = [
            (group, encode(replace(old, term=old.term - 1, match_index=old.match_index + 1)))
            for group, old in ((group, decode(payload)) for group, payload in late)
        ]
    wire.change = lambda sender, receiver, messages: []
    outcomes = propose(nodes[0], nodes[0].groups)
    await asyncio.sleep(0.01)
    wire.deliver("n1", "n0", late)
    await asyncio.sleep(0.01)
    assert not any(each.done() for each in outcomes)
    wire.change = lambda sender, receiver, messages: messages
    await asyncio.gather(*outcomes)


@simulated
async def test_a_heartbeat_does_not_overtake_requests_that_wait_for_their_frame(monkeypatch):
    """It may quiesce their group. A follower of release 0.3 would be unquiesced by them again."""
    nodes, wire = await steady_nodes(2)
    sent = []
    monkeypatch.setattr(wire, "send", lambda _, peer, each: sent.append((peer, each[0][0])))
    nodes[0].replica(1).unquiesce(None)
    nodes[0].replica(1).driver.drain()  # as its timer does
    nodes[0].host._quiescer._on_interval()
    await asyncio.sleep(0)
    assert [group for peer, group in sent if peer == "n1"] == [1, HEARTBEAT_GROUP]


# -- one slow group among fast ones ----------------------------------------------------------------


@simulated
async def test_a_group_with_a_slow_flush_of_its_own_neither_delays_nor_joins_the_others():
    nodes, _ = await steady_nodes(3)
    for node in nodes:
        slow_down(node, 0.5)
    (slow,) = propose(nodes[0], [2], bytes(JournalConfig().max_append_bytes))
    await asyncio.sleep(0.005)
    for node in nodes:
        slow_down(node, 0.001)
    (behind_it,) = propose(nodes[0], [2])
    for _ in range(5):
        await asyncio.wait_for(nodes[0].write([1, 3]), 0.02)
    assert not slow.done()
    assert not behind_it.done()
    await asyncio.gather(slow, behind_it)
    await asyncio.sleep(0.02)
    assert all(
        each.replica(2).log.durable_index == each.replica(2).log.last_index for each in nodes
    )


@simulated
async def test_batches_that_arrive_during_a_journal_write_wait_for_the_next_one():
    nodes, _ = await steady_nodes(3)
    slow_down(nodes[0], 0.01)
    log = nodes[0].replica(1).log
    outcomes = propose(nodes[0], [1, 2])
    await asyncio.sleep(0.005)
    outcomes += propose(nodes[0], [1, 2])
    await until(lambda: log.durable_index >= log.last_index - 1)
    assert log.durable_index == log.last_index - 1
    await asyncio.sleep(0.03)
    assert log.durable_index == log.last_index
    await asyncio.gather(*outcomes)


@simulated
async def test_a_group_is_flushed_while_it_applies_a_long_log():
    node = Node(groups=1)
    node.config = replace(node.config, loop_flush_s=0.001, apply_chunk_bytes=1)
    await node.start()
    await node.write()
    replica = node.replica(1)
    *_, last = propose(node, [1] * 200)
    while replica.core.commit_index < replica.log.last_index:
        await asyncio.sleep(0.0001 if replica.persister.is_flushing else 0)
    (late,) = propose(node, [1])
    for _ in range(10):
        await asyncio.sleep(0)
    assert not last.done()
    assert replica.persister.is_flushing or not replica.log.dirty
    await late


# -- groups of one member --------------------------------------------------------------------------


@simulated
async def test_a_group_of_one_quiesces_although_it_never_had_a_proposal():
    node = Node(groups=1)
    await node.start()
    await node.wait(10)
    assert node.host.is_quiesced


@simulated
async def test_the_last_other_member_learns_that_its_removal_is_committed():
    nodes, _ = await steady_nodes(2)
    leader, removed = nodes[0].replica(1), nodes[1].replica(1)
    slow_down(nodes[0], 0.01)  # so that its own flush commits the change
    await leader.change_members(Members(("n0",)))
    await asyncio.sleep(0.1)
    assert leader.core.members == Members(("n0",))
    assert removed.core.commit_index == leader.core.commit_index


# -- patience --------------------------------------------------------------------------------------


@simulated
async def test_a_lost_request_does_not_make_the_leader_wait_longer_for_the_next_one():
    nodes, wire = await steady_nodes(2)

    async def time_with_lost_request():
        wire.change = lambda sender, receiver, messages: []
        began_s = asyncio.get_running_loop().time()
        (outcome,) = propose(nodes[0], [1])
        await asyncio.sleep(0.002)
        wire.change = lambda sender, receiver, messages: messages
        await outcome
        return asyncio.get_running_loop().time() - began_s

    for _ in range(4):
        assert await time_with_lost_request() < 0.2
        await until(lambda: all(node.host.is_quiesced for node in nodes))
