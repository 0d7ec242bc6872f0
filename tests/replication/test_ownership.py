"""Only its own node writes to the directory of a replica. Other writers are refused or detected."""

import errno
from dataclasses import replace
from random import Random

import pytest
from structlog.testing import capture_logs

from quorumlog.errors import ForeignLog, IncompleteLog, LogLocked
from quorumlog.log.config import LogConfig
from quorumlog.log.hard_state import HardState, read_hard_state
from quorumlog.log.inspection.damage import Severity
from quorumlog.log.inspection.verify import verify_log
from quorumlog.log.log import Log
from quorumlog.log.segments.paths import LIST_NAME, segment_name
from quorumlog.replication.core.members import Members
from quorumlog.replication.group_files import GroupFiles, OpenedFiles
from quorumlog.replication.replica import Replica
from quorumlog.types import Index, NodeId, RaftGroupId, Term
from sim.corruption import copy_directory
from sim.disk import SimDisk
from sim.storage.batches import FixedClock
from support.replica_cluster import GROUP, Cluster, draft, values_of
from support.virtual_time import simulated
from support.waiting import until

SEVEN = RaftGroupId(7)
OWN = NodeId("n1")


def append_as_release_0_1(disk: SimDisk, directory: str, records: int) -> None:
    """What ``quorumlog.open`` leaves in the directory of a replica."""
    # A node of release 0.1 makes no directory of this name.
    disk.remove_directory(f"{directory}/lock")
    file = disk.open(f"{directory}/lock", create=True)
    file.write_at(0, [b"4711\n"])
    file.close()
    log = Log.open(disk, directory, LogConfig(), FixedClock())
    for _ in range(records):
        where = (log.next_index, max(log.last_term, 1), log.end_offset, log.last_timestamp_ms)
        log.append([draft(b"foreign").stamp(*where)])
    log.flush()
    log.advance_commit_floor(log.last_index)
    log.close()


# -- on disk -----------------------------------------------------------------------------------


def files_of(disk: SimDisk, node_id: NodeId = OWN) -> GroupFiles:
    return GroupFiles(disk, "groups", FixedClock(), node_id)


def open_files(disk: SimDisk, group: RaftGroupId = SEVEN, node_id: NodeId = OWN) -> OpenedFiles:
    return files_of(disk, node_id).open(group, LogConfig())


def disk_with(node_id: NodeId = OWN, records: int = 3, term: int = 5) -> SimDisk:
    """Group 7 of ``node_id``, with records of a client that has a producer id."""
    disk = SimDisk(Random(1))
    opened = open_files(disk, node_id=node_id)
    opened.hard_state_file.save(HardState(Term(term), node_id))
    for index in range(1, records + 1):
        batch = replace(draft(b"own"), producer_id=9).stamp(index, term, index - 1, 0)
        opened.log.append([batch])
    opened.close()
    return disk


def test_the_directory_of_a_replica_cannot_be_locked_by_a_log_of_its_own() -> None:
    disk = disk_with()
    with pytest.raises(IsADirectoryError):
        # The first step of quorumlog.open in release 0.1.
        disk.open("groups/7/lock", create=True)
    assert disk.list_directory("groups/7/lock") == ["group-7-of-n1"]


def test_a_replica_that_is_a_copy_from_another_node_is_not_opened() -> None:
    disk = SimDisk(Random(2))
    copy_directory(disk_with(NodeId("n2")), "groups/7", disk, "groups/7")
    with pytest.raises(ForeignLog, match="a copy of group-7-of-n2"):
        open_files(disk)


def test_a_replica_that_is_a_copy_of_another_group_is_not_opened() -> None:
    disk = disk_with()
    copy_directory(disk, "groups/7", disk, "groups/8")
    with pytest.raises(ForeignLog, match="a copy of group-7-of-n1"):
        open_files(disk, RaftGroupId(8))
    open_files(disk).close()


def test_a_copied_directory_is_replaced_with_a_term_without_votes() -> None:
    disk = disk_with(term=5)
    bound = files_of(disk).listed.term_bound(SEVEN)
    assert bound is not None
    disk.remove_directory("groups/7")
    copy_directory(disk_with(NodeId("n2"), term=2), "groups/7", disk, "groups/7")
    files_of(disk).start_resync(SEVEN, "a copy")
    assert read_hard_state(disk, "groups/7/hard-state")[0] == HardState(bound)
    opened = open_files(disk)
    assert opened.recovering
    assert opened.log.last_index == 0
    opened.close()


def test_a_copy_of_an_unknown_group_is_replaced_without_term_and_vote() -> None:
    disk = SimDisk(Random(2))
    files_of(disk).listed.rebuild(is_complete=True)
    copy_directory(disk_with(NodeId("n2")), "groups/7", disk, "groups/7")
    files_of(disk).start_resync(SEVEN, "a copy")
    assert read_hard_state(disk, "groups/7/hard-state")[0] == HardState()
    assert open_files(disk).recovering


def test_a_copy_of_a_removed_replica_is_not_opened() -> None:
    source, disk = disk_with(NodeId("n2")), SimDisk(Random(2))
    files_of(source, NodeId("n2")).remove_replica(SEVEN, Index(3))
    copy_directory(source, "groups/7", disk, "groups/7")
    with pytest.raises(ForeignLog, match="a copy of group-7-of-n2"):
        open_files(disk)


def test_a_replica_of_release_0_1_is_opened_and_locked() -> None:
    disk = disk_with()
    disk.remove_directory("groups/7/lock")
    opened = open_files(disk)
    assert opened.log.last_index == 3
    opened.close()
    assert disk.list_directory("groups/7/lock") == ["group-7-of-n1"]


def test_a_replica_is_opened_on_a_full_disk_without_space_for_its_lock(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    disk = disk_with()
    disk.remove_directory("groups/7/lock")
    make_directory = disk.make_directory

    def full(path: str) -> None:
        if "/lock" in path:
            raise OSError(errno.ENOSPC, "No space left on device", path)
        make_directory(path)

    monkeypatch.setattr(disk, "make_directory", full)
    opened = open_files(disk)
    assert opened.log.last_index == 3
    opened.close()
    monkeypatch.undo()
    open_files(disk).close()
    assert disk.list_directory("groups/7/lock") == ["group-7-of-n1"]


def test_a_replica_that_release_0_1_repaired_is_opened() -> None:
    disk = disk_with()
    disk.remove_directory("groups/7/lock")
    disk.lock("groups/7/lock").release()
    open_files(disk).close()
    assert disk.list_directory("groups/7/lock") == ["group-7-of-n1"]


def test_a_replica_that_quorumlog_open_only_read_is_opened() -> None:
    disk = disk_with()
    append_as_release_0_1(disk, "groups/7", 0)
    opened = open_files(disk)
    assert opened.log.last_index == 3
    opened.close()
    assert disk.list_directory("groups/7/lock") == ["group-7-of-n1"]


def test_records_that_quorumlog_open_appended_are_reported_until_accepted() -> None:
    disk = disk_with()
    append_as_release_0_1(disk, "groups/7", 2)
    for _ in range(2):
        with pytest.raises(ForeignLog, match=r"from offset 3 on.*delete groups/7/lock"):
            open_files(disk)
    disk.remove("groups/7/lock")
    opened = open_files(disk)
    assert opened.log.end_offset == 5
    opened.close()


def test_a_replica_that_a_program_has_open_is_not_opened() -> None:
    disk = disk_with()
    append_as_release_0_1(disk, "groups/7", 0)
    lock = disk.lock("groups/7/lock")
    with pytest.raises(LogLocked, match=r"quorumlog\.open"):
        open_files(disk)
    lock.release()
    open_files(disk).close()


# -- in a group --------------------------------------------------------------------------------


async def cluster_with_records(size: int = 3) -> tuple[Cluster, Replica, NodeId]:
    """A cluster, its leader, and a follower that is stopped."""
    cluster = Cluster(size)
    await cluster.open()
    leader = await cluster.leader()
    for number in range(20):
        await leader.propose(draft(b"%d" % number))
    follower = next(node for node in cluster.nodes if cluster.replicas[node] is not leader)
    await cluster.hosts[follower].close()
    return cluster, leader, follower


async def is_resynced(cluster: Cluster, node: NodeId, leader: Replica) -> None:
    """Wait until the replica on ``node``, which was resynced, has the leader's records."""
    assert cluster.hosts[node].replicas[GROUP].core.recovering
    await until(lambda: not cluster.hosts[node].replicas[GROUP].core.recovering)
    replica = cluster.hosts[node].replicas[GROUP]
    await until(lambda: values_of(replica) == values_of(leader))
    assert f"{GROUP}.damaged-1" in cluster.disks[node].list_directory("groups")


@simulated
async def test_a_replica_with_foreign_records_is_replaced_from_its_peers_before_it_votes() -> None:
    cluster, leader, node = await cluster_with_records()
    append_as_release_0_1(cluster.disks[node], f"groups/{GROUP}", 5)
    with capture_logs() as logs:
        await cluster.open_node(node)
    assert "quorumlog.open" in str([line for line in logs if line["log_level"] == "error"])
    await leader.propose(draft(b"after"))
    await is_resynced(cluster, node, leader)
    assert b"foreign" not in b"".join(values_of(cluster.hosts[node].replicas[GROUP]))
    await cluster.close()


@simulated
async def test_a_replica_that_was_replaced_by_one_of_another_node_is_replaced_from_its_peers() -> (
    None
):
    cluster, leader, node = await cluster_with_records()
    disk, directory = cluster.disks[node], f"groups/{GROUP}"
    disk.remove_directory(directory)
    source = cluster.disks[cluster.node_of(leader)]
    copy_directory(source, directory, disk, directory)
    await cluster.open_node(node)
    await is_resynced(cluster, node, leader)
    await cluster.close()


@simulated
async def test_the_only_replica_with_foreign_records_stays_closed_and_unchanged() -> None:
    cluster = Cluster(1)
    await cluster.open()
    leader = await cluster.leader()
    await leader.propose(draft(b"own"))
    (node,) = cluster.nodes
    await cluster.hosts[node].close()
    append_as_release_0_1(cluster.disks[node], f"groups/{GROUP}", 1)
    with pytest.raises(ForeignLog, match=f"only copy, delete groups/{GROUP}/lock"):
        await cluster.open_node(node, members=Members((node,)))
    assert cluster.disks[node].list_directory("groups") == [str(GROUP)]
    cluster.disks[node].remove(f"groups/{GROUP}/lock")
    await cluster.open_node(node)
    again = await cluster.leader()
    await until(lambda: len(values_of(again)) == 2)
    await cluster.close()


# -- a lost first segment ----------------------------------------------------------------------


def disk_without_first_segment() -> SimDisk:
    """A power failure has also taken the files that are never synced."""
    disk = SimDisk(Random(1))
    opened = files_of(disk).open(SEVEN, LogConfig(segment_bytes=4096))
    opened.hard_state_file.save(HardState(Term(1), OWN))
    for index in range(1, 10):
        opened.log.append([draft(bytes(2000)).stamp(index, 1, index - 1, 0)])
        opened.log.flush()
    disk.crash()
    for name in disk.list_directory("groups/7"):
        if name in (segment_name(1), LIST_NAME) or name.endswith(".index"):
            disk.remove(f"groups/7/{name}")
    return disk


def test_a_replica_without_its_first_segment_is_refused_even_without_list_and_index() -> None:
    disk = disk_without_first_segment()
    for _ in range(2):
        with pytest.raises(IncompleteLog, match="where the log starts"):
            open_files(disk)
    findings = verify_log(disk, "groups/7").report.findings
    assert Severity.DAMAGE in [each.severity for each in findings]


def test_the_same_files_open_if_release_0_1_has_left_them() -> None:
    """On a full disk, it removes segments before it notes that they are deleted."""
    disk = disk_without_first_segment()
    disk.remove_directory("groups/7/lock")
    for _ in range(2):
        opened = open_files(disk)
        assert opened.log.start_index > 1
        opened.close()
    assert disk.list_directory("groups/7/lock") == ["group-7-of-n1"]
