"""What a start finds after a crash: every acknowledged batch, or a sign that some are lost."""

import asyncio
import errno
from contextlib import suppress
from dataclasses import replace
from itertools import count

import pytest

from quorumlog._base.runtime.durable_files import replace_file
from quorumlog.errors import (
    Corrupt,
    IncompleteLog,
    InvariantViolation,
    KeyMissing,
    OutcomeUnknown,
    StorageError,
)
from quorumlog.log.config import LogConfig
from quorumlog.log.format.batch import Draft
from quorumlog.log.journal.entries import continuation, stranded
from quorumlog.log.log import Log
from quorumlog.log.segments.paths import segment_name
from quorumlog.log.segments.segment import DATA_START
from quorumlog.protocol.shared_directory import IDENTITY_NAME
from quorumlog.replication.journal.config import JournalConfig
from quorumlog.replication.journal.files import empty_journal
from quorumlog.replication.journal.repair import JournalRepair
from quorumlog.types import RaftGroupId
from sim.corruption import copy_directory
from sim.mutants_of_journal import STALE_ENTRIES_COUNT, TERM_NOT_COMPARED, TRIMMED_TOO_EARLY
from sim.storage.batches import FixedClock
from sim.storage.shapes import RING
from support.journal_nodes import PATHS, Node, PowerLost, RecordingDisk, three_nodes
from support.replica_cluster import draft, values_of
from support.virtual_time import run, simulated
from support.waiting import until

CHECKPOINT_S = JournalConfig().checkpoint_s
FIRST_SEGMENT = f"{PATHS.journal}/{segment_name(1)}"


def small_node(seed: int, *, groups: int = 2, is_encrypted: bool = False) -> Node:
    """Its journal has a new segment for every other write, and is soon trimmed."""
    journal = JournalConfig(max_bytes=64 * 1024, checkpoint_s=0.2)
    node = Node(groups=groups, journal=journal, disk=RecordingDisk(seed))
    node.log_config = LogConfig(keys=RING if is_encrypted else None)
    return node


async def live(node: Node) -> None:
    """Create a journal, roll and trim it, remove it when it is unused, and again at the stop."""
    for _ in range(6):
        await node.write(size_bytes=1500)
        await node.wait(0.06)
    await node.wait(0.5)
    await node.write()
    await node.stop()


async def restart_and_check(node: Node, *, power: bool = True) -> None:
    node.crash(power=power)
    await node.start()
    assert not any(replica.core.recovering for replica in node.host.replicas.values())
    node.check_complete()


@pytest.mark.slow
@pytest.mark.parametrize(("power", "is_encrypted"), [(True, True), (False, False)])
def test_a_crash_at_each_operation_in_the_life_of_a_journal_loses_nothing(power, is_encrypted):
    async def crash_at(change: int) -> bool:
        node = small_node(change, is_encrypted=is_encrypted)
        await node.start()
        node.disk.crash_before(change)
        with suppress(PowerLost):
            await live(node)
            assert node.host.journal.counts.writes >= 6
            return False
        await restart_and_check(node, power=power)
        if not power:
            # What the killed process had not synced counts as durable now.
            await restart_and_check(node)
        return True

    operations = next(change for change in count(1) if not run(crash_at(change)))
    assert operations > 100


@pytest.mark.slow
@pytest.mark.parametrize("code", [errno.EIO, errno.ENOSPC])
def test_an_error_at_each_operation_in_the_life_of_a_journal_loses_nothing(code):
    async def fail_at(change: int) -> bool:
        node = small_node(change)
        await node.start()
        last_change = node.disk.changes + change
        node.disk.fail_at(change, code)
        with suppress(StorageError, OutcomeUnknown):
            await live(node)
        has_failed = node.disk.changes >= last_change
        await restart_and_check(node)
        return has_failed

    operations = next(change for change in count(1) if not run(fail_at(change)))
    assert operations > 100


@pytest.mark.slow
@pytest.mark.parametrize("is_opened", [True, False])
def test_a_crash_at_each_operation_of_a_replay_loses_nothing(is_opened):
    async def crash_at(change: int) -> bool:
        node = small_node(change)
        await node.start()
        await node.write_together()
        node.crash()
        # The replay has to begin a new segment.
        node.log_config = LogConfig(keys=RING)
        node.disk.crash_before(change)
        with suppress(PowerLost):
            await node.start(groups=[1, 2] if is_opened else [1])
            await node.stop()
            assert not node.has_journal
            return False
        await restart_and_check(node)
        return True

    operations = next(change for change in count(1) if not run(crash_at(change)))
    assert operations > 30


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["power", "error"])
def test_a_fault_at_each_operation_of_a_rewrite_loses_nothing(fault):
    async def fail_at(change: int) -> bool:
        node = small_node(change, groups=3)
        await node.start()
        await node.write_together()
        node.replica(3).fail(OSError(errno.EIO, "injected"))
        last_change = node.disk.changes + change
        (node.disk.crash_before if fault == "power" else node.disk.fail_at)(change)
        with suppress(PowerLost, StorageError, OutcomeUnknown):
            for _ in range(4):
                await node.write([1, 2], size_bytes=1500)
            await node.wait(0.5)
        has_failed = node.disk.changes >= last_change - 1
        assert has_failed or not node.disk.exists(FIRST_SEGMENT)
        await restart_and_check(node)
        return has_failed

    assert next(change for change in count(1) if not run(fail_at(change))) > 30


@pytest.mark.parametrize("groups", [3, pytest.param(100, marks=pytest.mark.slow)])
@simulated
async def test_all_nodes_lose_power_at_once_and_come_back_by_themselves(groups):
    nodes = await three_nodes(groups)
    await nodes[0].write_together()
    if groups > 3:
        # The power fails while only some of the groups have had their checkpoint.
        logs = [replica.log for replica in nodes[0].host.replicas.values()]
        await until(lambda: any(log.written_index == log.last_index for log in logs))
        assert any(log.written_index < log.last_index for log in logs)
        await nodes[0].write()
    for node in nodes:
        node.crash()
    for node in nodes:
        await node.start()
    await asyncio.sleep(3)
    for node in nodes:
        node.check_complete()


@pytest.mark.long
@simulated
async def test_a_group_that_is_not_opened_gets_its_batches_all_the_same():
    node = Node()
    await node.start()
    await node.write_together()
    node.crash()
    await node.start(groups=[1])
    await asyncio.sleep(3 * CHECKPOINT_S)
    assert node.has_journal
    await until(lambda: not node.has_journal, timeout_s=4 * CHECKPOINT_S)
    await restart_and_check(node)


@simulated
async def test_the_journal_of_a_stopped_node_can_be_written_into_its_segments():
    node = Node()
    await node.start()
    await node.write_together()
    node.crash()
    empty_journal(node.disk, PATHS.groups, FixedClock(), None)
    assert not node.has_journal
    await restart_and_check(node)


@simulated
async def test_a_new_group_gets_no_batches_of_a_deleted_one_with_its_number():
    node = Node()
    await node.start()
    await node.write_together()
    await node.run(node.host.delete_group(RaftGroupId(1)))
    node.acknowledged[RaftGroupId(1)].clear()
    await node.open(1)
    await node.lead()
    await asyncio.sleep(2)
    await node.write([1])
    await restart_and_check(node)
    assert values_of(node.replica(1)) == node.acknowledged[RaftGroupId(1)]


@pytest.mark.long
def test_a_removal_that_fails_is_not_taken_for_the_loss_of_the_journal():
    async def fail_at(change: int) -> bool:
        node = small_node(change)
        await node.start()
        await node.write_together()
        await node.write(size_bytes=200_000)  # to the segments, so only the removal is left
        last_change = node.disk.changes + change
        node.disk.fail_at(change)
        await node.wait(0.25)
        has_failed = node.disk.changes >= last_change
        node.disk.clear_hooks()
        # While there is a journal, a new log makes the node write the anchor.
        await node.run(node.host.delete_group(RaftGroupId(1)))
        node.acknowledged[RaftGroupId(1)].clear()
        await node.open(1)
        await restart_and_check(node)
        return has_failed

    assert next(change for change in count(1) if not run(fail_at(change))) > 5


def test_only_batches_of_the_last_term_continue_a_log():
    first, second = (draft(b"old").stamp(index, 1, index, 0) for index in (5, 6))
    other = draft(b"new").stamp(6, 2, 6, 0)
    journaled = [first, second, other, second]
    assert continuation(journaled, next_index=5, end_offset=5, last_term=1) == [first, second]
    assert continuation(journaled, next_index=6, end_offset=6, last_term=2) == [other]
    assert continuation(journaled, next_index=6, end_offset=6, last_term=3) == []
    assert continuation(journaled, next_index=4, end_offset=4, last_term=1) == []
    assert continuation(journaled, next_index=5, end_offset=7, last_term=1) == []


@simulated
async def test_batches_that_a_new_leader_has_replaced_do_not_come_back():
    old, new, third = nodes = await three_nodes()
    await old.write_together()
    old.wire.cut.add(old.name)

    async def propose_in_vain() -> None:
        for _ in range(4):
            for replica in old.host.replicas.values():
                replica.propose(draft(b"never committed")).cancel()
            await asyncio.sleep(0.01)

    await old.run(propose_in_vain())
    assert old.replica(1).log.written_index + 4 < old.replica(1).log.durable_index
    await until(lambda: all(new.replica(g).serving or third.replica(g).serving for g in new.groups))

    async def propose_two_records(node: Node) -> None:
        """After its no-op. Then a replaced batch has the next index and the next offset."""
        for replica in node.host.replicas.values():
            if replica.serving:
                await replica.propose(Draft.of(b"two records", 2))

    for node in (new, third):
        await node.run(propose_two_records(node))
    old.wire.cut.clear()
    await asyncio.sleep(2)
    ends = [(each.log.last_index, each.log.last_term) for each in old.host.replicas.values()]
    for node in nodes:
        node.crash()
    await old.start()
    assert ends == [(one.log.last_index, one.log.last_term) for one in old.host.replicas.values()]


@simulated
async def test_a_trim_keeps_the_writes_that_a_slow_group_needs():
    node = Node(
        journal=JournalConfig(max_bytes=64 * 1024, max_deferred_bytes=4000, max_append_bytes=4000)
    )
    await node.start()
    await node.write_together()
    for _ in range(6):
        await node.write([1, 2], size_bytes=1000)
    # Large appends go to the segments, which frees the first segment of the journal.
    await node.write(size_bytes=5000)
    await node.write()
    await asyncio.sleep(1)
    assert not node.disk.exists(FIRST_SEGMENT)
    await restart_and_check(node)


@pytest.mark.long
@pytest.mark.parametrize(
    ("mutant", "test"),
    [
        (TRIMMED_TOO_EARLY, test_a_trim_keeps_the_writes_that_a_slow_group_needs),
        (TERM_NOT_COMPARED, test_batches_that_a_new_leader_has_replaced_do_not_come_back),
        (STALE_ENTRIES_COUNT, test_a_new_group_gets_no_batches_of_a_deleted_one_with_its_number),
    ],
    ids=["trimmed too early", "term not compared", "stale entries count"],
)
def test_these_tests_find_known_bugs(mutant, test):
    assert isinstance(mutant.failure_of(test), AssertionError | InvariantViolation)


async def lose_journal(node: Node, how: str) -> None:
    """Write, cut the power, and damage the journal."""
    disk, older = node.disk, RecordingDisk("older")
    if how == "older":
        copy_directory(disk, PATHS.journal, older, PATHS.journal)
    await asyncio.sleep(3 * CHECKPOINT_S if how == "older" else 0)
    leader = node.leader or node
    await leader.write_together()
    await asyncio.sleep(0.02)
    node.crash()
    if how == "flipped":
        disk.flip_bit(FIRST_SEGMENT, DATA_START + 200, 0)
        disk.flip_bit(FIRST_SEGMENT, DATA_START + 200, 1)  # one would be corrected
    elif how == "emptied":
        disk.remove(FIRST_SEGMENT)
    else:
        disk.remove_directory(PATHS.journal)
    if how == "older":
        copy_directory(older, PATHS.journal, disk, PATHS.journal)


LOSSES = ("flipped", "emptied", "missing", "older")


@pytest.mark.parametrize("how", LOSSES)
@pytest.mark.long
@simulated
async def test_replicas_that_lost_their_journal_keep_their_logs_but_do_not_vote(how):
    leader, victim, behind = await three_nodes(groups=2)
    await leader.write_together()
    behind.crash()
    await lose_journal(victim, how)
    leader.crash()
    await victim.start()
    await behind.start()
    await asyncio.sleep(5)
    for replica in victim.host.replicas.values():
        assert replica.core.recovering
        assert replica.log.last_index > 0
        assert replica.core.leader_id is None

    await leader.start()
    await until(lambda: not any(each.core.recovering for each in victim.host.replicas.values()))
    await asyncio.sleep(1)
    for node in (leader, victim, behind):
        node.check_complete()
    assert victim.disk.list_directory(PATHS.groups)[:2] == ["1", "2"]


@pytest.mark.parametrize("is_encrypted", [False, True])
@simulated
async def test_one_flipped_bit_anywhere_in_a_journal_loses_nothing(is_encrypted):
    for position in (40, DATA_START + 20, *range(DATA_START + 64, DATA_START + 400, 37)):
        node = Node(groups=2)
        node.log_config = LogConfig(keys=RING if is_encrypted else None)
        await node.start()
        for _ in range(3):
            await node.write_together()
        node.crash()
        node.disk.flip_bit(FIRST_SEGMENT, position, position % 8)
        await node.start()
        assert not node.disk.exists(PATHS.damaged)
        assert node.host.counts.corruptions == 1
        node.check_complete()
        await node.stop()


@simulated
async def test_a_repair_plans_and_corrects_a_flipped_bit_without_loss():
    node = Node(groups=2)
    await node.start()
    await node.write_together()
    node.crash()
    node.disk.flip_bit(FIRST_SEGMENT, DATA_START + 200, 0)
    node.disk.open(f"/{IDENTITY_NAME}", create=True).close()
    repair = JournalRepair(node.disk, PATHS.groups, FixedClock(), None)
    (action,) = repair.plan().actions
    assert (action.lost, list(repair.run().actions)) == ((), [action])
    assert not repair.plan().actions
    await node.start()
    node.check_complete()


@simulated
async def test_replicas_keep_the_batches_before_the_damage_of_their_journal():
    nodes = leader, victim, _ = await three_nodes(groups=2)
    for _ in range(3):
        await leader.write_together()
    await asyncio.sleep(0.02)
    ends = {group: each.log.last_index for group, each in victim.host.replicas.items()}
    intact_bytes = victim.disk.content(FIRST_SEGMENT).rindex(b"QLB") + 200
    for _ in range(3):
        await leader.write_together()
    await asyncio.sleep(0.02)
    for node in nodes:
        node.crash(power=False)
    victim.disk.zero(FIRST_SEGMENT, intact_bytes + 100, 50)
    await victim.start()
    for group, replica in victim.host.replicas.items():
        assert replica.core.recovering
        assert replica.log.last_index >= ends[group]


@simulated
async def test_a_running_leader_completes_a_follower_that_lost_acknowledged_batches():
    leader, victim, _ = await three_nodes(groups=2)
    await leader.write_together()
    await lose_journal(victim, "missing")
    await victim.start()
    await until(lambda: not any(each.core.recovering for each in victim.host.replicas.values()))
    await asyncio.sleep(1)
    victim.check_complete()


@pytest.mark.long
@simulated
async def test_a_replica_that_has_never_voted_loses_nothing_with_the_journal():
    node = Node(groups=2)
    await node.start()
    await lose_journal(node, "missing")
    # The crash came after the first segment of a new replica, and before its first term.
    Log.open(node.disk, f"{PATHS.groups}/3", LogConfig(), FixedClock()).abandon()
    await node.start(groups=[3])
    assert node.replica(3).serving


def test_a_crash_while_the_loss_is_recorded_does_not_hide_it():
    async def crash_at(change: int) -> bool:
        node = Node(groups=2, disk=RecordingDisk(change))
        await node.start()
        await lose_journal(node, "flipped")
        node.disk.crash_before(change)
        with pytest.raises((PowerLost, Corrupt)) as first:
            await node.start()
        node.crash()
        await node.start(groups=[])
        for group in node.groups:
            with pytest.raises(Corrupt, match="journal"):
                await node.open(group)
        return first.type is PowerLost

    assert next(change for change in count(1) if not run(crash_at(change))) > 10


@simulated
async def test_an_only_voter_without_its_journal_stays_closed_until_the_advice_is_followed():
    node = Node(groups=2)
    await node.start()
    await node.write_together()
    node.crash()
    node.disk.rename(PATHS.journal, "forgotten")
    with pytest.raises(
        Corrupt, match=r"put it back at groups\.journal\. Then run `quorumlog log rep"
    ):
        await node.start()
    await node.stop()
    node.disk.rename("forgotten", PATHS.journal)
    JournalRepair(node.disk, PATHS.groups, FixedClock(), None).run()
    await node.start()
    node.check_complete()


@simulated
async def test_a_damaged_anchor_does_not_keep_a_node_from_starting():
    node = Node()
    await node.start()
    await node.write_together()
    node.disk.flip_bit(PATHS.anchor, 10, 0)
    await restart_and_check(node)
    await node.write_together()
    await restart_and_check(node)


@simulated
async def test_a_missing_key_is_not_taken_for_the_loss_of_the_journal():
    node = Node()
    node.log_config = LogConfig(keys=RING)
    await node.start()
    await node.write_together()
    node.crash()
    before = node.disk.image(".")
    node.log_config = replace(node.log_config, keys=None)
    with pytest.raises(KeyMissing):
        await node.start()
    assert node.disk.image(".") == before
    node.log_config = LogConfig(keys=RING)
    await restart_and_check(node)


async def lose_batches_before_the_journal(leader: Node, node: Node) -> None:
    """Crash ``node``, and give group 1 an older segment, which its journal does not continue."""
    path = f"{PATHS.groups}/1/{segment_name(1)}"
    await leader.write([1])
    await leader.wait(2)
    older = node.disk.content(path)
    await leader.write([1])
    await leader.wait(0.1)
    await leader.write([2])
    await leader.write_together()
    await leader.wait(0.1)
    node.crash()
    replace_file(node.disk, path, older)


@simulated
async def test_an_only_copy_that_its_journal_does_not_continue_stays_closed():
    node = Node()
    await node.start()
    await lose_batches_before_the_journal(node, node)
    for _ in range(2):
        await node.start(groups=[2, 3])
        with pytest.raises(IncompleteLog, match=r"older copy.*`quorumlog log repair \. --yes`"):
            await node.open(1)
        node.check_complete()
        await node.wait(10 * CHECKPOINT_S)
        await node.stop()


@simulated
async def test_a_replica_that_its_journal_does_not_continue_votes_only_when_it_has_caught_up():
    leader, follower, _ = await three_nodes()
    await lose_batches_before_the_journal(leader, follower)
    await follower.start()
    assert [each.core.recovering for each in follower.host.replicas.values()] == [1, 0, 0]
    # The hard state may be as old as the segment.
    assert follower.replica(1).core.term > leader.replica(2).core.term
    await until(lambda: not follower.replica(1).core.recovering)
    await follower.wait(1)
    follower.check_complete()


@pytest.mark.parametrize(
    ("next_index", "last_term", "saved_term", "is_loss"),
    [
        (5, 2, 2, False),  # they continue the log
        (7, 2, 2, False),  # it has them
        (4, 3, 3, False),  # a later leader has replaced them
        (4, 2, 3, False),  # it has truncated the log, and its batches have not arrived
        (4, 1, 3, False),
        (4, 2, 2, True),
        (5, 1, 1, True),  # the first batch of their term is lost
    ],
)
def test_only_batches_that_no_leader_can_have_truncated_show_a_loss(
    next_index, last_term, saved_term, is_loss
):
    journaled = [draft(b"x").stamp(index, 2, index, 0) for index in (5, 6)]
    end = {"next_index": next_index, "end_offset": next_index, "last_term": last_term}
    assert bool(stranded(journaled, **end, saved_term=saved_term)) == is_loss
