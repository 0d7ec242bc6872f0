"""Local replicas follow the metadata, and a failure affects only one partition."""

import asyncio
import errno
import random
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
from structlog.testing import capture_logs

from quorumlog.log.config import LogConfig
from quorumlog.protocol.topic_config import TopicConfig
from quorumlog.replication.core.members import Members
from quorumlog.replication.host import GroupHost
from quorumlog.replication.replica import Replica
from quorumlog.server.control.local_replicas import FIRST_RETRY_S, LocalReplicaReconciler
from quorumlog.server.metadata._pb import metadata_pb2 as pb
from quorumlog.server.metadata.capacity import PartitionCapacity
from quorumlog.server.metadata.state import MetadataState
from quorumlog.types import Buffer, NodeId, RaftGroupId
from sim.clock import SimClock
from sim.disk import SimDisk, SimFile
from sim.executor import ExecutorSpeed, SimExecutor
from sim.process import Process
from support.virtual_time import simulated

NODE = NodeId("a")


class NoPeers:
    def send(self, peer: NodeId, group: RaftGroupId, payload: Buffer) -> None: ...

    def on_message(self, handler: Callable[[NodeId, RaftGroupId, memoryview], None]) -> None: ...


class BadDisk(SimDisk):
    """A disk on which nothing below the directory ``bad`` can be opened, listed or removed."""

    bad = ""

    def open(self, path: str, *, create: bool = False) -> SimFile:
        self._refuse(path)
        return super().open(path, create=create)

    def list_directory(self, path: str) -> list[str]:
        self._refuse(path)
        return super().list_directory(path)

    def remove_directory(self, path: str) -> None:
        self._refuse(path)
        super().remove_directory(path)

    def _refuse(self, path: str) -> None:
        if self.bad and path.startswith(self.bad):
            raise OSError(errno.EIO, "Input/output error", path)


def log_config(topic: TopicConfig) -> LogConfig:
    return LogConfig(max(topic.segment_bytes, 1 << 20), fsync=topic.fsync)


class Kept:
    """A reconciler with its dependencies, on a disk that can fail."""

    def __init__(
        self, disk: BadDisk | None = None, capacity: PartitionCapacity | None = None
    ) -> None:
        rng = random.Random(1)
        self.disk = BadDisk(rng) if disk is None else disk
        self.metadata = MetadataState()
        self.host = GroupHost(
            node_id=NODE,
            directory="groups",
            disk=self.disk,
            clock=SimClock(asyncio.get_running_loop()),
            executor=SimExecutor(Process("a"), rng, ExecutorSpeed()),
            transport=NoPeers(),
            rng=rng,
        )
        self.is_durable = True
        self.is_confirmed = True
        self.is_caught_up = True
        self.requeued = asyncio.Event()
        self.reconciler = LocalReplicaReconciler(
            node_id=NODE,
            host=self.host,
            metadata=self.metadata,
            log_config=log_config,
            is_durable=lambda: self.is_durable,
            is_confirmed=lambda group, index: self.is_confirmed,
            requeue=self.requeued.set,
            capacity=capacity,
            is_caught_up=lambda: self.is_caught_up,
        )
        self.metadata.on_change(self.reconciler.record)

    def apply(self, command: pb.Command) -> None:
        result = self.metadata.apply(command.SerializeToString(), self.metadata.applied_index + 1)
        assert not result.error, result.message

    def create(self, name: str, partitions: int, **config: bool) -> None:
        self.apply(
            pb.Command(
                create_topic=pb.CreateTopic(
                    name=name, partitions=partitions, replicas=1, candidates=[NODE], config=config
                )
            )
        )


@simulated
async def test_a_partition_that_cannot_be_opened_does_not_affect_others() -> None:
    kept = Kept()
    kept.create("t", 3)
    kept.disk.bad = "groups/1"
    assert await kept.reconciler.reconcile() == FIRST_RETRY_S
    assert sorted(kept.host.replicas) == [2, 3]
    assert list(kept.reconciler.closed) == [1]
    assert "Input/output" in kept.reconciler.closed[RaftGroupId(1)]
    kept.disk.bad = ""
    await asyncio.sleep(FIRST_RETRY_S)
    assert await kept.reconciler.reconcile() is None
    assert sorted(kept.host.replicas) == [1, 2, 3]
    assert kept.reconciler.closed == {}
    await kept.host.close()


@simulated
async def test_the_delay_between_attempts_to_open_a_partition_doubles() -> None:
    kept = Kept()
    kept.create("t", 1)
    kept.disk.bad = "groups/1"
    attempts = []
    open_group = kept.host.open_group

    async def counted(*arguments: Any) -> Replica:
        attempts.append(asyncio.get_running_loop().time())
        return await open_group(*arguments)

    kept.host.open_group = counted
    for _ in range(1000):
        await kept.reconciler.reconcile()
        await asyncio.sleep(0.1)
    # At 0, 0.5, 1.5, 3.5, 7.5, 15.5, 31.5, 63.5 s.
    assert len(attempts) == 8
    await kept.host.close()


@simulated
async def test_an_unreadable_directory_at_the_start_closes_only_its_partition() -> None:
    disk = BadDisk(random.Random(1))
    before = Kept(disk)
    before.create("t", 3)
    await before.reconciler.reconcile()
    await before.host.close()
    disk.bad = "groups/2"
    kept = Kept(disk)
    kept.create("t", 3)
    await kept.reconciler.reconcile()
    assert sorted(kept.host.replicas) == [1, 3]
    assert list(kept.reconciler.closed) == [2]
    kept.create("later", 1)
    await kept.reconciler.reconcile()
    assert sorted(kept.host.replicas) == [1, 3, 4]
    disk.bad = ""
    await asyncio.sleep(FIRST_RETRY_S)
    await kept.reconciler.reconcile()
    assert sorted(kept.host.replicas) == [1, 2, 3, 4]
    await kept.host.close()


@simulated
async def test_a_closed_and_reassigned_partition_waits_for_newer_metadata() -> None:
    kept = Kept()
    registered(kept, "a", "b")
    kept.create("t", 1)
    kept.disk.bad = "groups/1"
    await kept.reconciler.reconcile()
    reported(kept, ordered(kept, "b"), "b", settled_index=9)
    kept.is_confirmed = False
    for _ in range(10):
        assert (await kept.reconciler.reconcile() or 0) > 0.1
        await asyncio.sleep(1.1)
    kept.disk.bad = ""
    kept.is_confirmed = True
    await kept.reconciler.reconcile()
    assert kept.reconciler.closed == {}
    await kept.host.close()


@simulated
async def test_a_bug_while_a_partition_is_opened_does_not_affect_others() -> None:
    kept = Kept()
    kept.create("t", 3)
    open_group = kept.host.open_group

    async def buggy(group: RaftGroupId, *arguments: Any) -> Replica:
        if group == 2:
            raise ValueError("not a number")
        return await open_group(group, *arguments)

    kept.host.open_group = buggy
    await kept.reconciler.reconcile()
    assert sorted(kept.host.replicas) == [1, 3]
    assert kept.reconciler.closed == {2: "not a number"}
    await kept.host.close()


@simulated
async def test_a_closed_partition_is_removed_at_once_when_its_topic_is_deleted() -> None:
    kept = Kept()
    kept.create("t", 1)
    kept.disk.bad = "groups/1"
    await kept.reconciler.reconcile()
    kept.disk.bad = ""
    kept.apply(pb.Command(delete_topic=pb.DeleteTopic(name="t")))
    await kept.reconciler.reconcile()
    assert (kept.reconciler.closed, kept.disk.list_directory("groups")) == ({}, [])
    await kept.host.close()


@simulated
async def test_a_partition_that_cannot_be_removed_is_retried_and_affects_no_other() -> None:
    kept = Kept()
    kept.create("gone", 2)
    await kept.reconciler.reconcile()
    kept.apply(pb.Command(delete_topic=pb.DeleteTopic(name="gone")))
    kept.create("next", 1)
    kept.disk.bad = "groups/1"
    await kept.reconciler.reconcile()
    assert sorted(kept.host.replicas) == [3]
    assert not kept.disk.exists("groups/2")
    kept.disk.bad = ""
    await asyncio.sleep(FIRST_RETRY_S)
    await kept.reconciler.reconcile()
    assert not kept.disk.exists("groups/1")
    await kept.host.close()


@pytest.mark.parametrize(
    "config", [pb.TopicConfig(fsync="interval"), pb.TopicConfig(segment_bytes=2 << 20)]
)
def test_changed_log_settings_reopen_the_replica_with_its_records(
    config: pb.TopicConfig,
) -> None:
    simulated(partial(alter_while_open, config))()


async def alter_while_open(config: pb.TopicConfig) -> None:
    kept = Kept()
    kept.create("t", 1)
    await kept.reconciler.reconcile()
    before = kept.host.replicas[RaftGroupId(1)]
    await asyncio.sleep(2)
    assert before.serving
    kept.apply(pb.Command(alter_topic=pb.AlterTopic(name="t", config={"retention_ms": 5})))
    await kept.reconciler.reconcile()
    assert kept.host.replicas[RaftGroupId(1)] is before
    kept.apply(pb.Command(alter_topic=pb.AlterTopic(name="t", config=config)))
    await kept.reconciler.reconcile()
    after = kept.host.replicas[RaftGroupId(1)]
    assert after is not before
    assert after.log.last_index == before.log.last_index
    await kept.host.close()


@simulated
async def test_groups_deleted_before_the_snapshot_are_removed() -> None:
    kept = Kept()
    kept.create("gone", 2)
    kept.create("stays", 1)
    await kept.reconciler.reconcile()
    await kept.host.close()
    # The process ends after the deletion was applied and saved, but before the files were removed.
    kept.apply(pb.Command(delete_topic=pb.DeleteTopic(name="gone")))
    for name in ("0", "9", "lost+found"):
        kept.disk.make_directory(f"groups/{name}")
    state = kept.metadata.snapshot()
    after = Kept(kept.disk)
    after.metadata.restore(state)
    await after.reconciler.reconcile()
    assert sorted(after.host.replicas) == [3]
    # Group 9 belongs to a command that this node has not applied yet.
    assert after.disk.list_directory("groups") == ["0", "3", "9", "lost+found"]
    await after.host.close()


@simulated
async def test_nothing_is_removed_before_the_metadata_is_known() -> None:
    kept = Kept()
    kept.create("t", 2)
    await kept.reconciler.reconcile()
    await kept.host.close()
    after = Kept(kept.disk)
    await after.reconciler.reconcile()
    assert after.disk.list_directory("groups") == ["1", "2"]
    after.create("t", 2)
    await after.reconciler.reconcile()
    assert sorted(after.host.replicas) == [1, 2]
    await after.host.close()


def registered(kept: Kept, *nodes: str) -> None:
    for node in nodes:
        message = pb.Node(id=node, name=node, address=f"{node}:7400")
        kept.apply(pb.Command(register_node=pb.RegisterNode(node=message)))


def ordered(kept: Kept, wanted: str) -> int:
    kept.apply(pb.Command(assign_replicas=pb.AssignReplicas(group=1, wanted=wanted)))
    return kept.metadata.applied_index


def reported(kept: Kept, move: int, replicas: str, settled_index: int) -> None:
    moved = pb.ReplicasMoved.Moved(
        group=1, move=move, replicas=replicas, settled_index=settled_index
    )
    kept.apply(pb.Command(replicas_moved=pb.ReplicasMoved(moved=[moved])))


@simulated
async def test_a_reassigned_replica_is_removed_after_the_report_except_for_its_vote() -> None:
    kept = Kept()
    registered(kept, "a", "b")
    kept.create("t", 1)
    await kept.reconciler.reconcile()
    await asyncio.sleep(2)
    move = ordered(kept, "b")
    await kept.reconciler.reconcile()
    assert sorted(kept.host.replicas) == [1]
    reported(kept, move, "b", settled_index=9)
    await kept.reconciler.reconcile()
    assert (sorted(kept.host.replicas), kept.reconciler.machines) == ([], {})
    assert kept.disk.list_directory("groups/1") == ["hard-state", "lock", "recovering"]
    await kept.reconciler.reconcile()
    ordered(kept, "a")
    await kept.reconciler.reconcile()
    replica = kept.host.replicas[RaftGroupId(1)]
    assert (replica.core.members.all_nodes, replica.core.recovering) == ((), True)
    assert replica.core.term == 1
    await kept.host.close()


@simulated
async def test_a_replica_reassigned_while_the_node_was_down_is_removed_at_its_start() -> None:
    kept = Kept()
    registered(kept, "a", "b")
    kept.create("t", 1)
    await kept.reconciler.reconcile()
    await asyncio.sleep(2)
    await kept.host.close()
    reported(kept, ordered(kept, "b"), "b", settled_index=9)
    after = Kept(kept.disk)
    after.metadata.restore(kept.metadata.snapshot())
    after.is_confirmed = False  # the group may have been assigned to it again
    held = after.disk.list_directory("groups/1")
    assert await after.reconciler.reconcile() is not None
    assert after.disk.list_directory("groups/1") == held
    after.is_confirmed = True
    await after.reconciler.reconcile()
    assert after.disk.list_directory("groups/1") == ["hard-state", "lock", "recovering"]
    after.apply(pb.Command(delete_topic=pb.DeleteTopic(name="t")))
    await after.reconciler.reconcile()
    assert after.disk.list_directory("groups") == []
    await after.host.close()


@simulated
async def test_a_replica_that_was_added_to_its_group_again_is_not_removed() -> None:
    kept = Kept()
    registered(kept, "a", "b")
    kept.create("t", 1)
    await kept.reconciler.reconcile()
    await asyncio.sleep(2)
    replica = kept.host.replicas[RaftGroupId(1)]
    # A leader that did not know the report added the replica again, after the config index.
    await replica.change_members(Members((NODE,), (NodeId("b"),)))
    added_at = replica.core.members_index
    move = ordered(kept, "b")
    reported(kept, move, "b", settled_index=added_at - 1)
    await kept.reconciler.reconcile()
    assert sorted(kept.host.replicas) == [1]
    reported(kept, move, "b", settled_index=added_at)
    await kept.reconciler.reconcile()
    assert sorted(kept.host.replicas) == []
    await kept.host.close()


@simulated
async def test_a_group_is_opened_only_after_its_creation_is_durable() -> None:
    kept = Kept()
    kept.create("t", 2)
    kept.is_durable = False
    assert await kept.reconciler.reconcile() is not None
    assert sorted(kept.host.replicas) == []
    assert not kept.disk.exists("groups")
    kept.is_durable = True
    await kept.reconciler.reconcile()
    # A group that was open can be reopened: its creation was durable before.
    kept.is_durable = False
    kept.apply(pb.Command(alter_topic=pb.AlterTopic(name="t", config={"fsync": "interval"})))
    await kept.reconciler.reconcile()
    assert sorted(kept.host.replicas) == [1, 2]
    await kept.host.close()


@simulated
async def test_only_stored_groups_are_opened_until_the_metadata_has_caught_up() -> None:
    before = Kept()
    before.create("t", 1)
    await before.reconciler.reconcile()
    await before.host.close()
    kept = Kept(before.disk)
    kept.create("t", 2)
    kept.is_caught_up = False
    assert await kept.reconciler.reconcile() is not None
    assert sorted(kept.host.replicas) == [1]
    assert kept.reconciler.has_tried_all
    kept.is_caught_up = True
    assert await kept.reconciler.reconcile() is None
    assert sorted(kept.host.replicas) == [1, 2]
    await kept.host.close()


@simulated
async def test_a_deletion_frees_space_at_once_and_stays_listed_until_it_is_durable() -> None:
    kept = Kept()
    kept.create("t", 1)
    await kept.reconciler.reconcile()
    await asyncio.sleep(5)
    kept.is_durable = False
    kept.apply(pb.Command(delete_topic=pb.DeleteTopic(name="t")))
    assert await kept.reconciler.reconcile() is not None
    assert not kept.disk.exists("groups/1")
    assert await kept.host.stored_groups() == [1]
    kept.is_durable = True
    assert await kept.reconciler.reconcile() is None
    assert await kept.host.stored_groups() == []
    await kept.host.close()


async def without_list() -> Kept:
    """A node that had two groups, and starts again without the list of them."""
    disk = BadDisk(random.Random(1))
    before = Kept(disk)
    before.create("t", 2)
    await before.reconciler.reconcile()
    await asyncio.sleep(5)
    await before.host.close()
    disk.remove("groups.list")
    kept = Kept(disk)
    kept.create("t", 2)
    return kept


async def at_once() -> None: ...


@simulated
async def test_new_groups_are_opened_after_the_lost_group_list_is_completed() -> None:
    kept = await without_list()
    know, writing, may_write = kept.host.set_groups_known_from, asyncio.Event(), asyncio.Event()

    async def slowly(group: RaftGroupId) -> None:
        writing.set()
        await may_write.wait()
        await know(group)

    kept.host.set_groups_known_from = slowly
    settling = asyncio.ensure_future(kept.reconciler.complete_group_list(at_once))
    await writing.wait()
    kept.create("u", 1)
    await kept.reconciler.reconcile()
    assert sorted(kept.host.replicas) == [1, 2]
    may_write.set()
    await settling
    assert kept.requeued.is_set()
    await kept.reconciler.reconcile()
    assert sorted(kept.host.replicas) == [1, 2, 3]
    await kept.host.close()


@simulated
async def test_completing_the_lost_group_list_is_retried() -> None:
    kept = await without_list()
    await kept.reconciler.reconcile()
    kept.disk.bad = "groups.list"
    settling = asyncio.ensure_future(kept.reconciler.complete_group_list(at_once))
    await asyncio.sleep(3)
    kept.create("u", 1)
    await kept.reconciler.reconcile()
    assert sorted(kept.host.replicas) == [1, 2]
    kept.disk.bad = ""
    await settling
    await kept.reconciler.reconcile()
    assert sorted(kept.host.replicas) == [1, 2, 3]
    await kept.host.close()


@simulated
async def test_a_group_lost_with_the_list_is_reported_as_damaged() -> None:
    kept = await without_list()
    kept.disk.remove_directory("groups/1")
    await kept.reconciler.reconcile()
    await kept.reconciler.complete_group_list(at_once)
    kept.create("u", 1)
    with capture_logs() as logs:
        await kept.reconciler.reconcile()
        await kept.reconciler.reconcile()
    damaged = [line["group"] for line in logs if line["event"] == "partition_damaged"]
    assert (sorted(kept.host.replicas), damaged) == ([2, 3], [1])
    await kept.host.close()


@simulated
@pytest.mark.parametrize(("key_index", "each"), [(False, 2), (True, 7)])
async def test_partitions_beyond_the_capacity_stay_closed_with_the_reason(
    key_index: bool, each: int
) -> None:
    capacity = PartitionCapacity(descriptors=160)
    kept, count = Kept(capacity=capacity), capacity.new // each
    kept.create("t", count, key_index=key_index)
    await kept.reconciler.reconcile()
    assert kept.reconciler.closed == {}
    kept.create("u", 1, key_index=key_index)
    await kept.reconciler.reconcile()
    assert len(kept.host.replicas) == count
    assert "160 open files" in kept.reconciler.closed[RaftGroupId(count + 1)]
    await kept.host.close()

    # What is on the disk already is opened beyond that, as far as possible.
    lower = PartitionCapacity(descriptors=112)
    assert lower.new < lower.stored < capacity.new
    again = Kept(kept.disk, lower)
    again.create("t", count, key_index=key_index)
    await again.reconciler.reconcile()
    assert len(again.host.replicas) == lower.stored // each
    assert len(again.reconciler.closed) == count - lower.stored // each
    await again.host.close()


@simulated
async def test_partitions_whose_new_key_index_does_not_fit_are_closed_until_it_does() -> None:
    """A leader of release 0.2 accepts such a change."""
    kept = Kept(capacity=PartitionCapacity(descriptors=112))
    kept.create("t", 8)
    await kept.reconciler.reconcile()

    def with_descriptors() -> set[RaftGroupId]:
        return set(filter(kept.reconciler.has_descriptors, kept.host.replicas))

    kept.apply(pb.Command(alter_topic={"name": "t", "config": {"key_index": True}}))
    assert not with_descriptors()
    await kept.reconciler.reconcile()
    assert len(with_descriptors()) == len(kept.host.replicas) == 6
    assert len(kept.reconciler.closed) == 2
    kept.apply(pb.Command(alter_topic={"name": "t", "config": {"key_index": False}}))
    await asyncio.sleep(FIRST_RETRY_S)
    await kept.reconciler.reconcile()
    assert len(with_descriptors()) == 8
    await kept.host.close()
