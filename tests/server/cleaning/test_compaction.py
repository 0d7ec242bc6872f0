"""Compaction of a topic in a simulated cluster: what the replicas remove, and when."""

import asyncio
import random
from collections.abc import Callable, Coroutine
from dataclasses import replace
from functools import wraps
from typing import Any
from unittest.mock import patch

import pytest

from quorumlog import AsyncClient, CheckpointMove, RecordData
from quorumlog.errors import ConditionFailed, InvalidArgument, WrongExpectedOffset
from quorumlog.eventstore import NewEvent
from quorumlog.log.format.batch import Draft, Kind
from quorumlog.log.format.records import decode_records
from quorumlog.log.key_index.index import KeyIndex
from quorumlog.log.key_index.versions import RECORD_ID
from quorumlog.replication.replica import Replica
from quorumlog.server.cleaning.retention import RetentionConfig
from quorumlog.server.control.placement.reassignment import MAX_CATCHING_UP
from quorumlog.server.metadata._pb import metadata_pb2 as pb
from quorumlog.server.partition.machine import PartitionMachine
from quorumlog.types import ABSENT, NodeId
from sim.process import Process
from support.moving_cluster import RECORDS, SETTINGS, TOPIC, MovingCluster

AT_ONCE = {
    "cleanup": "compact",
    "min_compaction_lag_ms": 0,
    "max_compaction_lag_ms": 500,
    "tombstone_retention_ms": 0,
}
ENOUGH_S = 4.0
"""Time for all steps of a deletion, if nothing holds them back."""


class Topic:
    """The topic of a cluster of four nodes. Its replicas are on the first three."""

    def __init__(self, cluster: MovingCluster, client: AsyncClient) -> None:
        self.cluster = cluster
        self.client = client

    async def configure(self, **config: Any) -> None:
        await self.client.alter_topic(TOPIC, config=config)

    async def write(self, *records: tuple[bytes, bytes | None]) -> None:
        async with self.client.producer(TOPIC) as producer:
            for key, value in records:
                await producer.send(value, key=key)

    async def let_tombstones_go(self) -> None:
        """Append a record without a key, because the last record of a partition always stays."""
        async with self.client.producer(TOPIC) as producer:
            await producer.send(b"last at %d" % self.replica("n1").log.end_offset)

    def replica(self, node: str) -> Replica:
        return self.cluster.replica(self.cluster.nodes[NodeId(node)], self.cluster.group)

    def stored(self, node: str) -> list[tuple[bytes, bytes | None]]:
        """Return the records with a key in the log of ``node``."""
        log = self.replica(node).log
        return [
            (record.key, record.value)
            for batch in log.batches(log.start_index)
            if batch.header.kind is Kind.RECORDS
            for record in decode_records(batch.header, batch.body)
            if record.key is not None and record.offset >= log.start_offset
        ]

    async def until_stored(self, *records: Any, nodes: str = "n1 n2 n3") -> None:
        def has_them(name: str) -> bool:
            node = self.cluster.nodes[NodeId(name)]
            is_open = node.ready and self.cluster.group in node.host.replicas
            return is_open and self.replica(name).takes_part and self.stored(name) == [*records]

        await self.cluster.until(lambda: all(map(has_them, nodes.split())))


def with_topic(test: Callable[[Topic], Coroutine[Any, Any, None]]) -> Callable[[], None]:
    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start("n1", "n2", "n3")
        addresses, process = cluster.machines.servers, Process("client")
        async with cluster.fabric.new_client(addresses, process, random.Random(0), 10.0) as client:
            await test(Topic(cluster, client))

    @wraps(test)
    def run() -> None:
        MovingCluster(4, replace(SETTINGS, retention=RetentionConfig(interval_s=0.25))).run(
            scenario
        )

    del run.__wrapped__
    return run


@pytest.mark.long
@with_topic
async def test_all_replicas_of_an_idle_partition_keep_the_newest_records(topic: Topic) -> None:
    await topic.write((b"a", b"a1"), (b"b", b"b1"), (b"a", b"a2"), (b"c", b"c1"), (b"c", None))
    await topic.let_tombstones_go()
    await topic.configure(**AT_ONCE)
    await topic.until_stored((b"b", b"b1"), (b"a", b"a2"))
    async with topic.client.consumer(TOPIC, follow=False) as consumer:
        offsets = [record.offset async for record in consumer]
        assert offsets == [*range(RECORDS), RECORDS + 1, RECORDS + 2, RECORDS + 5]
        assert consumer.position(0) == RECORDS + 6


@pytest.mark.long
@with_topic
async def test_a_tombstone_stays_while_it_is_the_last_record(topic: Topic) -> None:
    await topic.configure(**AT_ONCE)
    await topic.write((b"a", b"a1"), (b"b", b"b1"), (b"a", None), (b"b", None))
    await topic.until_stored((b"b", None))
    last_index = topic.replica("n1").log.last_index
    await asyncio.sleep(ENOUGH_S)
    assert [topic.stored(node) for node in ("n1", "n2", "n3")] == [[(b"b", None)]] * 3
    assert topic.replica("n1").log.last_index == last_index
    await topic.write((b"c", b"c1"))
    await topic.until_stored((b"c", b"c1"))


@pytest.mark.long
@with_topic
async def test_young_records_are_not_compacted(topic: Topic) -> None:
    await topic.configure(**AT_ONCE | {"min_compaction_lag_ms": 5000})
    await topic.write((b"a", b"a1"), (b"a", b"a2"))
    await asyncio.sleep(4.5)
    assert len(topic.stored("n1")) == 2
    await topic.until_stored((b"a", b"a2"))


@pytest.mark.long
@with_topic
async def test_retention_applies_together_with_compaction(topic: Topic) -> None:
    await topic.configure(**AT_ONCE, retention_ms=5000)
    await topic.write((b"a", b"a1"), (b"a", b"a2"))
    await topic.until_stored((b"a", b"a2"))
    await topic.until_stored()


@pytest.mark.long
@with_topic
async def test_updates_of_other_keys_do_not_keep_a_record_from_expiring(topic: Topic) -> None:
    await topic.configure(**AT_ONCE, retention_ms=5000)
    await topic.write((b"cold", b"old"))
    for number in range(36):
        await topic.write((b"hot", b"h%d" % number))
        await asyncio.sleep(0.25)
    assert {key for key, _ in topic.stored("n1")} == {b"hot"}


@pytest.mark.long
@with_topic
async def test_a_tombstone_waits_for_its_time_and_for_checkpoints_up_to_a_limit(
    topic: Topic,
) -> None:
    await topic.configure(**AT_ONCE | {"tombstone_retention_ms": 3000})
    await topic.write((b"a", b"a1"), (b"a", None))
    await topic.let_tombstones_go()
    await topic.until_stored((b"a", None))
    await asyncio.sleep(2.5)
    assert topic.stored("n1") == [(b"a", None)]
    await topic.until_stored()

    await topic.configure(tombstone_retention_ms=0)
    await topic.client.commit_checkpoint(TOPIC, "reader", {0: RECORDS + 3})
    await topic.write((b"b", None))
    await topic.let_tombstones_go()
    await asyncio.sleep(ENOUGH_S)
    assert topic.stored("n1") == [(b"b", None)]
    await topic.client.commit_checkpoint(TOPIC, "reader", {0: RECORDS + 4})
    await topic.until_stored()

    await topic.configure(max_tombstone_retention_ms=6000)
    await topic.write((b"c", None))
    await topic.let_tombstones_go()
    await asyncio.sleep(5.0)
    assert topic.stored("n1") == [(b"c", None)]
    await topic.until_stored()


@pytest.mark.long
@with_topic
async def test_a_tombstone_waits_for_a_replica_that_is_down(topic: Topic) -> None:
    cluster, down = topic.cluster, topic.cluster.nodes[NodeId("n3")]
    await topic.write((b"a", b"a1"), (b"b", b"b1"))
    await topic.until_stored((b"a", b"a1"), (b"b", b"b1"))
    cluster.crash(down)
    await topic.configure(**AT_ONCE)
    await topic.write((b"a", None), *((b"b", b"b%d" % number) for number in range(2, 20)))
    await asyncio.sleep(ENOUGH_S)
    assert topic.stored("n1") == topic.stored("n2") == [(b"a", None), (b"b", b"b19")]
    cluster.restart(down)
    await topic.until_stored((b"b", b"b19"))


@pytest.mark.long
@with_topic
async def test_an_append_can_be_repeated_after_some_of_its_records_were_removed(
    topic: Topic,
) -> None:
    await topic.configure(key_index=True, **AT_ONCE)
    records = [RecordData(b"a1", b"a"), RecordData(b"b1", b"b", {RECORD_ID: b"1"})]
    first = await topic.client.append_keyed(TOPIC, records)
    await topic.write((b"a", b"a2"))
    await topic.until_stored((b"b", b"b1"), (b"a", b"a2"))
    assert await topic.client.append_keyed(TOPIC, records) == (first.offset, (-1, 0), True)


@pytest.mark.long
@with_topic
async def test_a_former_replica_is_added_again_only_with_an_empty_log(topic: Topic) -> None:
    """The node is down during both reassignments, so it never deletes its replica by itself."""
    cluster, former = topic.cluster, topic.cluster.nodes[NodeId("n3")]
    await topic.write((b"a", b"a1"), (b"b", b"b1"))
    await topic.until_stored((b"a", b"a1"), (b"b", b"b1"))
    cluster.crash(former)
    await cluster.move("n1", "n2", "n4")
    await cluster.until(lambda: "n3" not in cluster.partition.holders)
    await topic.configure(**AT_ONCE)
    await topic.write((b"a", None))
    await topic.let_tombstones_go()
    await topic.until_stored((b"b", b"b1"), nodes="n1 n2 n4")
    await cluster.move("n1", "n2", "n3")
    cluster.restart(former)
    await cluster.until(lambda: "n4" not in cluster.partition.holders)
    await topic.until_stored((b"b", b"b1"))


@with_topic
async def test_a_replica_is_emptied_if_its_removal_is_undone_before_it_is_reported(
    topic: Topic,
) -> None:
    """The metadata lists the node all the time, but the group has gone on without it."""
    cluster = topic.cluster
    await topic.write((b"a", b"a1"), (b"a", b"a2"))
    await topic.configure(**AT_ONCE)
    await topic.until_stored((b"a", b"a2"))
    core, former = topic.replica("n1").core, topic.replica("n3")
    cluster.nodes[NodeId("n1")].controller._reassignment._report = lambda moved: None
    await cluster.move("n1", "n2")
    await cluster.until(lambda: "n3" not in core.members.all_nodes)
    await cluster.move("n1", "n2", "n3")
    await cluster.until(lambda: "n3" in core.members.voters)
    assert topic.replica("n3") is not former
    await topic.until_stored((b"a", b"a2"))


@pytest.mark.long
def test_nodes_that_do_not_empty_their_logs_block_no_other_reassignment() -> None:
    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start("n1", "n2", "n3", partitions=3 * (MAX_CATCHING_UP + 1))
        addresses, process = cluster.machines.servers, Process("client")
        groups = [partition.group for _, partition in cluster.metadata.groups_of("n1")]
        *stuck, free = [g for g in groups if cluster.metadata.group(g).replicas[0] == "n1"]
        async with cluster.fabric.new_client(addresses, process, random.Random(0), 10.0) as client:
            await client.alter_topic(TOPIC, config=AT_ONCE)
            async with client.producer(TOPIC) as producer:
                for number in range(len(groups)):
                    await producer.send(b"value", key=b"key", partition=number)
        await asyncio.sleep(ENOUGH_S)
        cluster.nodes[NodeId("n4")].host.clean_points.receive = lambda *message: None
        for group, node in (*((each, "n4") for each in stuck), (free, "n5")):
            message = pb.AssignReplicas(group=group, wanted=("n1", "n2", node))
            await cluster.order(pb.Command(assign_replicas=message))
        assert len(stuck) >= MAX_CATCHING_UP
        await cluster.until(lambda: "n5" in cluster.metadata.group(free).replicas)

    MovingCluster(5).run(scenario)


@pytest.mark.long
@with_topic
async def test_the_log_of_a_key_does_not_grow_with_its_updates_and_commits(topic: Topic) -> None:
    await topic.configure(**AT_ONCE)
    async with topic.client.producer(TOPIC) as producer:
        for number in range(100):
            written = await producer.send(b"a%d" % number, key=b"a")
            await topic.client.commit_checkpoint(TOPIC, "reader", {0: written.offset})
    await topic.until_stored((b"a", b"a99"))
    await topic.cluster.move("n1", "n2", "n4")
    await topic.until_stored((b"a", b"a99"), nodes="n4")
    await topic.cluster.until(topic.cluster.checker.converged)
    log = topic.replica("n4").log
    assert len(list(log.headers(RECORDS + 2))) < 25
    assert (
        topic.replica("n4").state_machine.snapshot() == topic.replica("n1").state_machine.snapshot()
    )


@with_topic
async def test_a_key_begins_with_version_0_after_its_tombstone_was_removed(topic: Topic) -> None:
    await topic.configure(**AT_ONCE, key_index=True)
    await topic.client.append_keyed(
        TOPIC, [(b"a", b"a1"), (b"a", None), (b"b", b"b1"), (b"b", b"b2")]
    )
    await topic.until_stored((b"b", b"b2"))
    records = [(b"a", b"a2"), (b"b", b"b3")]
    appended = await topic.client.append_keyed(TOPIC, records, expected={b"a": ABSENT, b"b": 1})
    assert appended.versions == (0, 2)


@pytest.mark.long
@with_topic
async def test_scavenging_removes_only_deleted_and_truncated_records(topic: Topic) -> None:
    with pytest.raises(InvalidArgument, match="needs the key index"):
        await topic.configure(cleanup="scavenge")
    await topic.configure(key_index=True)
    records = [(key, key + b"%d" % number) for number in range(3) for key in (b"a", b"b", b"c")]
    await topic.client.append_keyed(TOPIC, records)
    await topic.client.truncate_key(TOPIC, b"a", 2)
    await topic.client.append_keyed(TOPIC, [(b"b", None)])
    await topic.configure(**AT_ONCE | {"cleanup": "scavenge"})
    kept = (b"c", b"c0"), (b"c", b"c1"), (b"a", b"a2"), (b"c", b"c2"), (b"b", None)
    await topic.until_stored(*kept)
    for change in ({"cleanup": "compact"}, {"cleanup": "delete"}, {"key_index": False}):
        with pytest.raises(InvalidArgument, match="scavenge"):
            await topic.configure(**change)


@pytest.mark.long
@with_topic
async def test_a_replica_that_copies_a_scavenged_log_gets_all_tombstones(topic: Topic) -> None:
    await topic.configure(key_index=True)
    values = [b"a0", None, b"a2", None, b"a4", b"a5"]
    await topic.client.append_keyed(TOPIC, [(b"a", value) for value in values])
    await topic.client.truncate_key(TOPIC, b"a", 5)
    await topic.write((b"b", b"b0"))
    await topic.configure(**AT_ONCE | {"cleanup": "scavenge"})
    kept = (b"a", None), (b"a", None), (b"a", b"a5"), (b"b", b"b0")
    await topic.until_stored(*kept)
    await topic.cluster.move("n1", "n2", "n4")
    await topic.until_stored(*kept, nodes="n4")
    await topic.client.transfer_leadership(TOPIC, 0, "n4")
    assert [each.version async for each in topic.client.read_key(TOPIC, b"a")] == [5]


@pytest.mark.long
@with_topic
async def test_an_event_store_is_read_backwards_across_what_was_scavenged(topic: Topic) -> None:
    await topic.configure(key_index=True)
    store = topic.client.event_store(TOPIC)
    numbers = iter(range(RECORDS, 231))  # their positions
    for streams in ("a" * 40, "aba" * 10, "a" * 100, "b", "a" * 40):
        await store.append_batch((stream, NewEvent(next(numbers), "noted")) for stream in streams)
    await store.truncate("a", 199)
    await store.append("a", NewEvent(231, "noted"))
    await topic.configure(**AT_ONCE | {"cleanup": "scavenge"})
    kept = [231, 230, 190, *range(88, 60, -3)]
    await topic.until_stored(*[(b"b" if n < 230 else b"a", b"%d" % n) for n in reversed(kept)])
    for start in (None, 229, 190, 120, 70, 60):
        for filters in ({}, {"since": 0}, {"allow_follower": True}):
            events = store.read_all(start, reverse=True, **filters)
            expected = [each for each in kept if start is None or each <= start]
            assert [each.position async for each in events] == expected


@pytest.mark.long
@with_topic
async def test_a_new_replica_truncates_records_from_before_the_index_as_the_others(
    topic: Topic,
) -> None:
    """It counts the remaining records from 0, so it must not truncate them by version."""
    records = [(b"a", b"a%d" % number) for number in range(10)]
    await topic.write(*records)
    await topic.configure(key_index=True)
    await topic.client.truncate_key(TOPIC, b"a", 5)
    await topic.write((b"b", b"b0"))
    await topic.configure(**AT_ONCE | {"cleanup": "scavenge"})
    await topic.until_stored(*records[5:], (b"b", b"b0"))
    await topic.cluster.move("n1", "n2", "n4")
    await asyncio.sleep(ENOUGH_S)
    assert topic.stored("n4") == topic.stored("n1")


# -- checkpoints that move with an append ---------------------------------------------------------


@pytest.mark.long
@with_topic
async def test_a_checkpoint_moves_with_an_append_and_a_conflict_lists_everything(
    topic: Topic,
) -> None:
    await topic.configure(key_index=True)
    client = topic.client
    await client.append_keyed(TOPIC, [(b"a", b"a1")], checkpoint=CheckpointMove("input", 5, 900))
    with pytest.raises(ConditionFailed, match=r"at 900, and was expected at 5 \(1 of 3") as refused:
        await client.append_keyed(
            TOPIC,
            [(b"a", b"a2")],
            expected={b"a": ABSENT},
            expected_end=3,
            checkpoint=CheckpointMove("input", 5, 950),
        )
    error = refused.value
    assert error.failed == ((b"a", "absent", 0),)
    assert (error.checkpoint, error.end) == ((5, 900), (3, RECORDS + 1))
    move = CheckpointMove("input", 900, 950)
    with pytest.raises(ConditionFailed):
        await client.append_keyed(TOPIC, [(b"a", b"a2")], expected={b"a": 7}, checkpoint=move)
    with pytest.raises(WrongExpectedOffset):
        await client.append_keyed(TOPIC, [(b"a", b"a2")], expected_end=3, checkpoint=move)
    for wrong in (("input", 1, 2), move._replace(end=899), move._replace(name="")):
        with pytest.raises(InvalidArgument, match="checkpoint"):
            await client.append_keyed(TOPIC, [(b"a", b"a2")], checkpoint=wrong)
    assert await client.checkpoints(TOPIC) == {"input": {0: 900}}
    assert topic.stored("n1") == [(b"a", b"a1")]


@with_topic
async def test_a_checkpoint_does_not_move_if_its_records_are_lost(topic: Topic) -> None:
    await topic.configure(key_index=True)
    await topic.client.append_keyed(
        TOPIC, [(b"a", b"a1")], checkpoint=CheckpointMove("input", 0, 1)
    )
    log = topic.replica("n1").log
    (noop,), (command, records) = log.slice(1, 1), log.slice(log.last_index - 1, 1 << 20)
    # A node that is restored from a backup appends its members.
    restored_members = Draft.of(b"", kind=Kind.CONFIG).stamp(log.last_index, 9, 0, 0)
    for following, checkpoints in ((records, {"input": 1}), (noop, {}), (restored_members, {})):
        before, restored = PartitionMachine(), PartitionMachine()
        before.apply(command)
        assert not before.client_state.checkpoints
        restored.restore(before.snapshot())
        restored.apply(following)
        assert restored.client_state.checkpoints == checkpoints


@with_topic
async def test_a_repeated_read_of_a_key_omits_what_was_compacted_meanwhile(topic: Topic) -> None:
    async def values() -> list[bytes | None]:
        return [record.value async for record in topic.client.read_key(TOPIC, b"a")]

    await topic.configure(key_index=True)
    await topic.client.append_keyed(TOPIC, [(b"a", b"a1"), (b"a", b"a2")])
    assert await values() == [b"a1", b"a2"]
    await topic.configure(**AT_ONCE)
    await topic.until_stored((b"a", b"a2"))
    assert await values() == [b"a2"]


@with_topic
async def test_a_read_finds_a_key_that_begins_again_while_its_tombstone_is_being_removed(
    topic: Topic,
) -> None:
    async def values() -> list[bytes | None]:
        return [record.value async for record in topic.client.read_key(TOPIC, b"a")]

    def forget_without_counting(index: KeyIndex, changed: Any) -> None:
        """The thread of compaction has changed the store, and has not got further yet."""
        deletions = index._deletions
        forget_compacted(index, changed)
        index._deletions = deletions

    await topic.configure(key_index=True)
    await topic.client.append_keyed(TOPIC, [(b"a", b"a1"), (b"a", None), (b"b", b"b1")])
    for _ in range(2):
        assert await values() == [None]
    forget_compacted = KeyIndex.forget_compacted
    with patch.object(KeyIndex, "forget_compacted", forget_without_counting):
        await topic.configure(**AT_ONCE)
        await topic.until_stored((b"b", b"b1"))
    await topic.client.append_keyed(TOPIC, [(b"a", b"a2")])
    assert await values() == [b"a2"]
