"""A node knows which groups it has had, also when their directories are gone."""

import asyncio
import errno
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st
from structlog.testing import capture_logs

from quorumlog.errors import Corrupt, DiskFull, ProtocolError
from quorumlog.log.config import LogConfig
from quorumlog.log.hard_state import HardState
from quorumlog.replication.catch_up.resync import is_recovering
from quorumlog.replication.core.members import Members
from quorumlog.replication.core.ready import Event, Recovered
from quorumlog.replication.group_files import GroupFiles
from quorumlog.replication.group_list import (
    TERMS_AHEAD,
    UNKNOWN,
    GroupList,
    decode_list,
    encode_list,
)
from quorumlog.replication.replica import Replica
from quorumlog.types import NodeId, RaftGroupId, Term
from sim.disk import SimDisk, SimulatedCrash
from sim.storage.batches import FixedClock
from support.replica_cluster import GROUP, Cluster, draft, values_of
from support.virtual_time import simulated
from support.waiting import until

GROUPS = "data/groups"
LIST = "data/groups.list"
GOLDEN = Path(__file__).parent / "golden" / "groups.list"
SEVEN = RaftGroupId(7)


def new_disk(seed: int = 1) -> SimDisk:
    disk = SimDisk(Random(seed))
    disk.make_directory(GROUPS)
    return disk


def files_on(disk: SimDisk) -> GroupFiles:
    return GroupFiles(disk, GROUPS, FixedClock(), NodeId("n1"))


def vote(disk: SimDisk, group: RaftGroupId, term: int) -> None:
    """Open the group as a new process does, save a term, and close it."""
    opened = files_on(disk).open(group, LogConfig())
    try:
        opened.hard_state_file.save(HardState(Term(term), NodeId("n2")))
    finally:
        opened.close()


def empty(disk: SimDisk, group: RaftGroupId, left: Sequence[str] = ()) -> None:
    """The directory stays, with only the files in ``left``."""
    disk.remove_directory(f"{GROUPS}/{group}")
    disk.make_directory(f"{GROUPS}/{group}")
    for name in left:
        disk.open(f"{GROUPS}/{group}/{name}", create=True).close()
    disk.sync_directory(GROUPS)


# -- the file ----------------------------------------------------------------------------------


def test_the_file_of_format_1_is_read_and_written_byte_for_byte() -> None:
    bounds = {
        RaftGroupId(0): Term(65),
        RaftGroupId(7): Term(300),
        RaftGroupId(1 << 40): Term(1 << 33),
    }
    raw = GOLDEN.read_bytes()
    assert decode_list(raw) == (RaftGroupId(9), bounds)
    assert encode_list(RaftGroupId(9), bounds) == raw


@pytest.mark.long
@given(
    st.integers(0, UNKNOWN).map(RaftGroupId),
    st.dictionaries(
        st.integers(0, (1 << 64) - 1).map(RaftGroupId), st.integers(0, (1 << 64) - 1).map(Term)
    ),
)
def test_a_list_is_decoded_as_it_was_encoded(
    known_from: RaftGroupId, bounds: dict[RaftGroupId, Term]
) -> None:
    assert decode_list(encode_list(known_from, bounds)) == (known_from, bounds)


def test_a_list_with_any_bit_flipped_or_cut_anywhere_is_refused() -> None:
    raw = GOLDEN.read_bytes()
    for byte_position in range(len(raw)):
        with pytest.raises(ProtocolError):
            decode_list(raw[:byte_position])
        for bit in range(8):
            flipped = bytearray(raw)
            flipped[byte_position] ^= 1 << bit
            with pytest.raises(ProtocolError):
                decode_list(bytes(flipped))


# -- on a disk ---------------------------------------------------------------------------------


def test_a_group_is_listed_from_its_first_term_on_until_it_is_deleted() -> None:
    disk = new_disk()
    files = files_on(disk)
    opened = files.open(SEVEN, LogConfig())
    assert files.listed.groups() == []
    opened.hard_state_file.save(HardState(Term(1)))
    opened.close()
    assert GroupList(disk, GROUPS).groups() == [SEVEN]
    again = files_on(disk)
    again.delete(SEVEN)
    assert GroupList(disk, GROUPS).groups() == []
    files_on(disk).open(SEVEN, LogConfig()).close()


def test_a_missing_directory_is_replaced_with_a_term_beyond_all_votes() -> None:
    for term in (1, 40, 64, 65, 66, 500):
        disk = new_disk()
        vote(disk, SEVEN, term)
        disk.remove_directory(f"{GROUPS}/7")
        disk.sync_directory(GROUPS)
        files = files_on(disk)
        with pytest.raises(Corrupt, match="a partition that was here"):
            files.open(SEVEN, LogConfig())
        assert files.start_resync(SEVEN, "gone") is None
        opened = files.open(SEVEN, LogConfig())
        assert opened.recovering
        assert term < opened.hard_state.term <= term + TERMS_AHEAD
        assert opened.hard_state.vote is None
        opened.close()
        # What it acknowledges in the term that it begins in counts as well.
        bound = GroupList(disk, GROUPS).term_bound(SEVEN)
        assert bound is not None
        assert bound > opened.hard_state.term
        assert disk.list_directory(GROUPS) == ["7"]


def test_an_emptied_directory_counts_as_missing() -> None:
    """So is one that contains only files which can be created again."""
    for left in ((), ("00000000000000000001.index",)):
        disk = new_disk()
        vote(disk, SEVEN, 40)
        empty(disk, SEVEN, left)
        files = files_on(disk)
        with pytest.raises(Corrupt, match="a partition that was here"):
            files.open(SEVEN, LogConfig())
        assert files.start_resync(SEVEN, "emptied") is not None
        opened = files.open(SEVEN, LogConfig())
        assert opened.recovering
        assert opened.hard_state.term > 40
        opened.close()


def test_an_unfinished_directory_counts_as_new() -> None:
    disk = new_disk()
    vote(disk, RaftGroupId(3), 1)
    disk.make_directory(f"{GROUPS}/7")
    opened = files_on(disk).open(SEVEN, LogConfig())
    assert (opened.recovering, opened.hard_state) == (False, HardState())
    opened.close()


def test_a_replica_without_term_vote_and_batches_continues_in_a_later_term() -> None:
    """It acknowledged nothing, but it must not vote again in a term in which it may have voted."""
    disk = new_disk()
    vote(disk, SEVEN, 40)
    disk.remove(f"{GROUPS}/7/hard-state")
    for _ in range(2):
        opened = files_on(disk).open(SEVEN, LogConfig())
        assert not opened.recovering
        assert 40 < opened.hard_state.term <= 40 + TERMS_AHEAD
        assert opened.hard_state.vote is None
        # It may acknowledge in that term before it saves another one.
        assert disk.exists(f"{GROUPS}/7/hard-state")
        assert (GroupList(disk, GROUPS).term_bound(SEVEN) or 0) > opened.hard_state.term
        opened.close()


def test_few_elections_write_the_list() -> None:
    disk = new_disk()
    opened = files_on(disk).open(SEVEN, LogConfig())
    renames = disk.calls["rename"]
    for term in range(1, 641):
        opened.hard_state_file.save(HardState(Term(term)))
    opened.close()
    hard_state_made = 1
    assert disk.calls["rename"] - renames - hard_state_made == 640 // TERMS_AHEAD


@pytest.mark.long
def test_a_power_cut_at_every_call_neither_forgets_a_vote_nor_invents_a_loss() -> None:
    """A group is created, votes, and is opened again with a term above the bound."""
    outcomes = set()
    for change in range(1, 70):
        for seed in range(4):
            disk = new_disk(seed * 1000 + change)
            vote(disk, RaftGroupId(3), 5)
            disk.crash_before(change)
            voted = 0
            try:
                for term in (1, 2, 2 + TERMS_AHEAD):
                    vote(disk, SEVEN, term)
                    voted = term
            except SimulatedCrash:
                pass
            disk.crash()
            files = files_on(disk)
            # Groups that are on disk are not lost ...
            opened = files.open(SEVEN, LogConfig())
            assert not opened.recovering
            assert opened.hard_state.term >= voted
            opened.close()
            assert files.listed.is_complete
            # ... and the bounds of their terms are known without the list.
            disk.remove_directory(f"{GROUPS}/7")
            bound = GroupList(disk, GROUPS).term_bound(SEVEN)
            assert (bound or 0) > voted or voted == 0
            outcomes.add(voted)
    assert outcomes == {0, 1, 2, 2 + TERMS_AHEAD}


def test_a_power_cut_leaves_a_lost_directory_lost_or_replaced() -> None:
    outcomes = set()
    for change in range(1, 25):
        for seed in range(6):
            disk = new_disk(seed * 1000 + change)
            vote(disk, SEVEN, 3)
            disk.remove_directory(f"{GROUPS}/7")
            disk.sync_directory(GROUPS)
            disk.crash_before(change)
            is_begun = False
            try:
                files_on(disk).start_resync(SEVEN, "gone")
                is_begun = True
            except SimulatedCrash:
                pass
            disk.crash()
            files = files_on(disk)
            try:
                opened = files.open(SEVEN, LogConfig())
            except Corrupt:
                assert not is_begun
                files.start_resync(SEVEN, "gone")
                opened = files.open(SEVEN, LogConfig())
                outcomes.add("lost")
            else:
                outcomes.add("begun")
            assert opened.recovering
            assert opened.hard_state.term > 3
            opened.close()
            assert disk.list_directory(GROUPS) == ["7"]
    assert outcomes == {"lost", "begun"}


def test_a_failed_write_changes_nothing_and_can_be_repeated() -> None:
    change = 0
    while True:
        change += 1
        disk = new_disk(change)
        vote(disk, RaftGroupId(3), 5)
        listed = GroupList(disk, GROUPS)
        disk.fail_at(change)
        try:
            listed.cover(SEVEN, Term(9))
        except OSError:
            assert RaftGroupId(3) in listed.groups()
            listed.cover(SEVEN, Term(9))
        else:
            break
        disk.crash()
        assert (GroupList(disk, GROUPS).term_bound(SEVEN) or 0) > 9
    assert change > 3


def test_a_full_disk_raises_disk_full() -> None:
    disk = new_disk()
    disk.fail_at(2, errno.ENOSPC)
    with pytest.raises(DiskFull, match="no space left"):
        GroupList(disk, GROUPS).cover(SEVEN, Term(9))


# -- a list that is lost -----------------------------------------------------------------------


def damage(disk: SimDisk) -> None:
    disk.flip_bit(LIST, 11, 3)


def remove(disk: SimDisk) -> None:
    disk.remove(LIST)


def make_unreadable(disk: SimDisk) -> None:
    """There is a file instead of the directory."""
    disk.remove(LIST)
    disk.open(LIST, create=True).close()


@pytest.mark.parametrize("lose", [damage, remove, make_unreadable])
def test_after_the_loss_of_the_list_lost_groups_stay_closed(
    lose: Callable[[SimDisk], None],
) -> None:
    disk = new_disk()
    vote(disk, RaftGroupId(3), 5)
    vote(disk, SEVEN, 90)
    disk.remove_directory(f"{GROUPS}/7")
    lose(disk)
    with capture_logs() as logs:
        files = files_on(disk)
        # Groups with a directory are opened, and listed again.
        files.open(RaftGroupId(3), LogConfig()).close()
    assert [line["event"] for line in logs] == ["group_list_lost"]
    assert "repair" not in logs[0]["error"]
    assert GroupList(disk, GROUPS).groups() == [RaftGroupId(3)]
    # Others may have been on this node, so they stay closed ...
    for group in (SEVEN, RaftGroupId(8)):
        with pytest.raises(Corrupt, match=r"may have been here.*move the replica to another node"):
            files_on(disk).open(group, LogConfig())
        with pytest.raises(Corrupt, match="term and vote"):
            files_on(disk).start_resync(group, "gone")
    # ... until their numbers show that they were created later.
    files_on(disk).listed.set_known_from(RaftGroupId(8))
    again = files_on(disk)
    again.open(RaftGroupId(8), LogConfig()).close()
    again.listed.set_known_from(RaftGroupId(9))
    assert not again.listed.may_have_lost(RaftGroupId(8))
    with pytest.raises(Corrupt, match="may have been here"):
        again.open(SEVEN, LogConfig())


def test_a_directory_emptied_with_the_loss_of_the_list_stays_closed() -> None:
    disk = new_disk()
    vote(disk, RaftGroupId(3), 5)
    vote(disk, SEVEN, 90)
    empty(disk, SEVEN)
    disk.remove(LIST)
    files = files_on(disk)
    assert files.may_have_lost_group(SEVEN)
    with pytest.raises(Corrupt, match="may have been here"):
        files.open(SEVEN, LogConfig())
    with pytest.raises(Corrupt, match="term and vote"):
        files.start_resync(SEVEN, "emptied")
    files.listed.set_known_from(SEVEN)
    assert not files.may_have_lost_group(SEVEN)
    files.open(SEVEN, LogConfig()).close()


def test_a_damaged_list_without_any_group_counts_as_incomplete() -> None:
    disk = new_disk()
    vote(disk, SEVEN, 90)
    disk.remove_directory(f"{GROUPS}/7")
    damage(disk)
    with pytest.raises(Corrupt, match="may have been here"):
        files_on(disk).open(SEVEN, LogConfig())


# -- in a cluster ------------------------------------------------------------------------------


async def cluster_of(size: int, count: int = 20) -> tuple[Cluster, Replica]:
    cluster = Cluster(size)
    cluster.log_config = replace(cluster.log_config, segment_bytes=4096)
    await cluster.open()
    leader = await cluster.leader()
    for number in range(count):
        await leader.propose(draft(b"%d/" % number + bytes(300)))
    await until(lambda: all(each.core.leader_id for each in cluster.replicas.values()))
    return cluster, leader


def lose_directory(cluster: Cluster, node: NodeId) -> None:
    cluster.power_cut(node)
    cluster.disks[node].remove_directory(f"groups/{GROUP}")


def replica_on(cluster: Cluster, node: NodeId) -> Replica:
    return cluster.hosts[node].replicas[GROUP]


@simulated
async def test_a_replica_with_a_missing_directory_resyncs_and_then_votes() -> None:
    cluster, leader = await cluster_of(3)
    node = next(n for n in cluster.nodes if n != cluster.node_of(leader))
    voted_in = leader.core.term
    lose_directory(cluster, node)
    with capture_logs() as logs:
        await cluster.open_node(node)
    events: list[Event] = []
    cluster.hosts[node]._events = lambda replica, event: events.append(event)
    assert "missing_log_replaced" in [line["event"] for line in logs]
    assert replica_on(cluster, node).core.recovering
    assert replica_on(cluster, node).core.term > voted_in

    def is_whole() -> bool:
        serving = [host.replicas[GROUP] for host in cluster.hosts.values()]
        leaders = [each for each in serving if each.serving]
        return (
            not replica_on(cluster, node).core.recovering
            and len(leaders) == 1
            and values_of(replica_on(cluster, node)) == values_of(leaders[0])
        )

    await until(is_whole)
    assert len(values_of(replica_on(cluster, node))) == 20
    await until(lambda: Recovered() in events)
    assert not is_recovering(cluster.disks[node], f"groups/{GROUP}")
    await cluster.close()


@simulated
async def test_a_resyncing_replica_elects_no_candidate_that_lacks_acknowledged_batches() -> None:
    """Two of three members have a batch. One of them loses its directory, and the other one is
    down."""
    cluster, leader = await cluster_of(3)
    first = cluster.node_of(leader)
    lost, behind = (node for node in cluster.nodes if node != first)
    cluster.wire.cut.add(behind)
    await leader.propose(draft(b"acknowledged"))
    lose_directory(cluster, lost)
    cluster.power_cut(first)
    cluster.wire.cut.clear()
    await cluster.open_node(lost)
    await asyncio.sleep(20)
    for node in (lost, behind):
        assert not replica_on(cluster, node).serving
    await cluster.open_node(first)
    await until(lambda: any(replica_on(cluster, node).serving for node in (first, behind)))
    await until(lambda: not replica_on(cluster, lost).core.recovering)
    await until(lambda: values_of(replica_on(cluster, lost))[-1:] == [draft(b"acknowledged").body])
    await cluster.close()


@simulated
async def test_an_only_voter_with_a_missing_directory_stays_closed() -> None:
    cluster, leader = await cluster_of(1)
    node = cluster.node_of(leader)
    lose_directory(cluster, node)
    with capture_logs() as logs, pytest.raises(Corrupt, match="a partition that was here"):
        await cluster.open_node(node)
    assert "only_copy_damaged" in [line["event"] for line in logs]
    assert cluster.disks[node].list_directory("groups") == []


@simulated
async def test_a_host_reports_an_incomplete_list_until_its_start_is_known() -> None:
    cluster, leader = await cluster_of(3, count=1)
    node = cluster.node_of(leader)
    host = cluster.hosts[node]
    assert not await host.has_incomplete_group_list()
    assert await host.stored_groups() == [GROUP]
    cluster.power_cut(node)
    cluster.disks[node].remove("groups.list")
    await cluster.open_node(node)
    host = cluster.hosts[node]
    assert await host.has_incomplete_group_list()
    nobody = Members(())
    with pytest.raises(Corrupt, match="may have been here"):
        await host.open_group(RaftGroupId(2), nobody, cluster.new_machine(), cluster.log_config)
    await host.set_groups_known_from(RaftGroupId(2))
    await host.open_group(RaftGroupId(2), nobody, cluster.new_machine(), cluster.log_config)
    await cluster.close()


def test_groups_that_are_created_together_enter_the_list_with_one_write() -> None:
    disk = new_disk()
    files = files_on(disk)
    opened = {
        RaftGroupId(number): files.open(RaftGroupId(number), LogConfig()) for number in range(1, 6)
    }
    opened.pop(RaftGroupId(5)).close()
    files.delete(RaftGroupId(5))
    for each in opened.values():
        each.hard_state_file.save(HardState(Term(1)))
    assert disk.calls["rename"] == len(opened) + 1  # term and vote of each group, and the list
    disk.crash()
    assert files_on(disk).listed.groups() == list(opened)


@pytest.mark.parametrize("seed", range(40))
def test_the_rest_of_an_interrupted_deletion_counts_as_lost(seed, monkeypatch) -> None:
    disk, rng, config = new_disk(), Random(seed), LogConfig(segment_bytes=1024)
    files = files_on(disk)
    opened = files.open(SEVEN, config)
    opened.hard_state_file.save(HardState(Term(1)))
    for index in range(1, 4):
        opened.log.append([draft(bytes(800)).stamp(index, 1, index - 1, 0)])
        opened.log.flush()
    opened.close()

    def remove_some_files(disk: SimDisk, path: str) -> None:
        for name in disk.list_directory(path):
            if name != "lock" and rng.random() < 0.5:
                disk.remove(f"{path}/{name}")
        raise SimulatedCrash

    monkeypatch.setattr(SimDisk, "remove_directory", remove_some_files)
    with pytest.raises(SimulatedCrash):
        files.delete(SEVEN)
    with pytest.raises(Corrupt):
        files_on(disk).open(SEVEN, config)


def test_a_new_log_is_synced_only_while_it_is_created() -> None:
    disk = new_disk()
    files_on(disk).open(SEVEN, LogConfig())
    assert (disk.calls["sync"], disk.calls["sync_directory"]) == (2, 1)
