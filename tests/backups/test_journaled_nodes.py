"""The programs that read the files of a node find the records that only its journal has."""

import asyncio
import random
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from dataclasses import replace
from functools import cache

import pytest

from quorumlog._base.runtime.durable_files import replace_file
from quorumlog._base.runtime.system import SystemClock
from quorumlog.backups.copying import copy_node
from quorumlog.backups.recovery import Recovery
from quorumlog.backups.restore import restore
from quorumlog.embedded.background import Stop
from quorumlog.embedded.following import LogFollower
from quorumlog.errors import (
    Corrupt,
    IncompleteLog,
    KeyMissing,
    LogLocked,
    StorageError,
    UnusableDirectory,
)
from quorumlog.log.backup.key_files import KeyFiles
from quorumlog.log.backup.log_backup import back_up_log
from quorumlog.log.backup.log_copy import LogCopy
from quorumlog.log.config import LogConfig
from quorumlog.log.following.follower import FollowedLog
from quorumlog.log.following.read_only import ReadOnlyDisk
from quorumlog.log.format.batch import Draft, Kind
from quorumlog.log.format.records import decode_records, encode_body
from quorumlog.log.hard_state import HardState, HardStateFile
from quorumlog.log.inspection.damage import Finding, Flaw
from quorumlog.log.inspection.dump import DumpedBatch, dump
from quorumlog.log.inspection.verify import verify
from quorumlog.log.journal.anchor import JournalPaths, load_anchor
from quorumlog.log.journal.beside_node import journaled_batches
from quorumlog.log.journal.reading import has_journal
from quorumlog.log.log import Log
from quorumlog.log.replica.following import follow_log
from quorumlog.log.segments.key_ring import KeyRing
from quorumlog.log.segments.segment import DATA_START
from quorumlog.replication.group_list import GroupList
from quorumlog.replication.journal.files import JournalFiles, marker_of_loss
from quorumlog.replication.journal.repair import JournalRepair
from quorumlog.server.node.identity import Identity, IdentityFile
from quorumlog.types import NodeId, RaftGroupId, RecordData, Term
from sim.disk import SimDisk, SimulatedCrash
from sim.node import SimNode
from sim.restore.blocking import BlockingCall
from sim.storage.batches import FixedClock
from support.moving_cluster import SETTINGS, TOPIC, MovingCluster

DATA = "data"
GROUPS = f"{DATA}/groups"
JOURNAL = JournalPaths(GROUPS)
GROUP = RaftGroupId(2)
"""That of partition 1, which the cluster leaves empty at its start."""
REPLICA = f"{GROUPS}/{GROUP}"
COUNT = 8
VALUES = [b"value %d" % number for number in range(COUNT)]
KEYS = KeyRing.generate("one", random.Random(1).randbytes)
CLOCK = SystemClock()

Scenario = Callable[[MovingCluster, SimNode], Awaitable[None]]


def run(scenario: Scenario, keys: KeyRing | None = None) -> None:
    """Run ``scenario`` with a node that has the only copies of two partitions."""
    settings = replace(SETTINGS, log=replace(SETTINGS.log, keys=keys))

    async def begin(cluster: MovingCluster) -> None:
        await cluster.start("n1", partitions=2)
        assert cluster.metadata.partition(TOPIC, 1).group == GROUP
        await cluster.until(lambda: cluster.leader(GROUP) is not None)
        node = cluster.nodes[NodeId("n1")]
        await publish_commits(cluster, node)
        IdentityFile(node.disk, DATA).save(Identity(node.node_id, node.world.cluster_id))
        await scenario(cluster, node)

    MovingCluster(3, settings).run(begin)


async def publish_commits(cluster: MovingCluster, node: SimNode) -> None:
    """A real node does this from its start, and a simulated one not at all."""
    node.host.commits.start()
    node.process.context().run(node.host.commits.committed, [cluster.replica(node, GROUP)])
    await asyncio.sleep(0.1)


async def produce(cluster: MovingCluster, node: SimNode, values: list[bytes]) -> None:
    """Append to both partitions in turn, so that the node uses its journal."""
    for value in values:
        for group in (cluster.group, GROUP):
            draft = Draft.of(encode_body([RecordData(value)]), 1, Kind.RECORDS)
            await node.process.context().run(cluster.replica(node, group).propose, draft)


@cache
def _crashed(power: bool, is_encrypted: bool) -> SimDisk:
    keys = KEYS if is_encrypted else None
    disks = []

    async def scenario(cluster: MovingCluster, node: SimNode) -> None:
        await produce(cluster, node, VALUES)
        cluster.loop.call_outside(0.0, lambda: node.crash(power=power))
        await cluster.until(lambda: not node.up)
        disks.append(node.disk.copy())

    run(scenario, keys)
    assert len(journaled_batches(disks[0], GROUPS, keys)[GROUP]) >= COUNT - 1
    assert len(values_in(disks[0].copy(), REPLICA, keys)) <= 1
    return disks[0]


def crashed(*, power: bool = False, keys: KeyRing | None = None) -> SimDisk:
    """The disk of a node that has crashed with nearly all of ``VALUES`` only in its journal."""
    return _crashed(power, keys is not None).copy()


def values_in(disk: SimDisk, directory: str, keys: KeyRing | None = None) -> list[bytes | None]:
    """The values in the segments of a log."""
    with closing(Log.open(disk, directory, LogConfig(keys=keys), CLOCK, is_complete=True)) as log:
        batches = [each for each in log.batches(1) if each.header.kind is Kind.RECORDS]
        return [
            each.value for batch in batches for each in decode_records(batch.header, batch.body)
        ]


def follower_of(disk: SimDisk, keys: KeyRing | None = None) -> LogFollower[bytes]:
    return LogFollower(follow_log(disk, REPLICA, CLOCK, keys), 0.001, Stop())


def key_files(keys: KeyRing | None) -> KeyFiles | None:
    return None if keys is None else KeyFiles({"keys": keys})


def damage_write_of(disk: SimDisk, value: bytes) -> None:
    """Damage the write with this record of partition 0, which comes before that of partition 1."""
    path = f"{JOURNAL.journal}/{1:020}.log"
    disk.zero(path, disk.content(path).index(value), len(value))


any_crash = pytest.mark.parametrize(
    ("power", "keys"), [(False, None), (True, None), (False, KEYS)], ids=["kill", "power", "keys"]
)


@any_crash
def test_verify_dump_and_follow_include_the_journal_and_change_nothing(power, keys):
    disk = ReadOnlyDisk(crashed(power=power, keys=keys))
    reports = {report.directory: report for report in verify(disk, DATA, ring=keys)}
    assert all(path.startswith(f"{GROUPS}/") for path in reports)
    report = reports[REPLICA]
    assert report.is_clean
    assert (report.end_offset, report.counts.records) == (COUNT, COUNT)
    assert report.journaled_batches >= COUNT - 1
    dumped = list(dump(disk, REPLICA, 3, keys, with_journal=True))
    assert [record.value for item in dumped for record in item.records(3)] == VALUES[3:]
    with follower_of(disk, keys) as follower:
        assert [record.value for record in follower.read()] == VALUES
        assert follower.end_offset == COUNT


@any_crash
def test_backups_of_a_crashed_node_and_of_one_replica_have_all_records(power, keys):
    disk = crashed(power=power, keys=keys)
    copy_node(disk, DATA, "backup", CLOCK, keys)
    copied = back_up_log(disk, REPLICA, "one", CLOCK, keys=keys)
    assert copied.end_offset == COUNT
    for backup in ("backup", "one"):
        assert not [each for report in verify(disk, backup, ring=keys) for each in report.findings]
    disk.crash()
    assert values_in(disk, "one", keys) == VALUES
    restore(disk, ["backup"], "new", CLOCK, keys=key_files(keys))
    assert values_in(disk, f"new/groups/{GROUP}", keys) == VALUES


def test_no_program_drops_journaled_batches_that_do_not_continue_the_segment():
    async def scenario(cluster: MovingCluster, node: SimNode) -> None:
        disk = node.disk
        segment = f"{REPLICA}/{1:020}.log"
        older = disk.content(segment)
        await produce(cluster, node, VALUES)
        await cluster.until(lambda: not has_journal(disk, GROUPS))
        await produce(cluster, node, [value.upper() for value in VALUES])
        disks.append(disk.copy())
        replace_file(disks[0], segment, older)

    disks: list[SimDisk] = []
    run(scenario)
    (disk,) = disks
    (finding,) = verify(disk, REPLICA)[0].findings
    assert (finding.flaw, finding.offsets) == (Flaw.MISSING_END, (0, 2 * COUNT))
    assert list(dump(disk, REPLICA, with_journal=True))[-1] == finding
    for read in (
        lambda: follower_of(disk),
        lambda: copy_node(disk, DATA, "backup", CLOCK),
        lambda: back_up_log(disk, REPLICA, "one", CLOCK),
    ):
        with pytest.raises(IncompleteLog, match="journal"):
            read()

    # After a later term, the same files are those of a replica that was just truncated.
    with closing(HardStateFile(disk, f"{REPLICA}/hard-state")) as file:
        file.save(HardState(Term(file.load().term + 1)))
    (report,) = verify(disk, REPLICA)
    assert report.is_clean
    assert [each.flaw for each in report.findings] == [Flaw.JOURNAL]


def recover(disk: SimDisk, keys: KeyRing | None = None) -> None:
    outcome = Recovery(disk, CLOCK, DATA, key_files(keys)).run(lambda *_: None, lambda _: True)
    assert outcome.plan is not None
    assert outcome.plan.end_offsets[f"{TOPIC}/1"] == len(values_in(disk, REPLICA, keys))
    assert not has_journal(disk, GROUPS)


@any_crash
def test_a_recovery_keeps_the_records_in_the_journal_of_the_survivor(power, keys):
    disk = crashed(power=power, keys=keys)
    recover(disk, keys)
    assert values_in(disk, REPLICA, keys) == VALUES


def test_a_recovery_leaves_no_journal_for_a_partition_that_was_given_up():
    disk = crashed()
    disk.rename(f"{GROUPS}/1", "given-up")
    recover(disk)
    assert values_in(disk, REPLICA) == VALUES
    assert not [name for name in disk.list_directory(DATA) if "before" in name]


def test_without_keys_no_program_passes_over_the_journal_of_a_killed_node():
    disk = crashed(keys=KEYS)
    with pytest.raises(KeyMissing, match="--keys"):
        copy_node(disk, DATA, "backup", CLOCK)
    with pytest.raises(KeyMissing, match="--keys"):
        back_up_log(disk, REPLICA, "one", CLOCK)
    assert [each.flaw for each in verify(disk, DATA)[-1].findings] == [Flaw.NOT_CHECKED]
    *_, last = dump(disk, REPLICA, with_journal=True)
    assert isinstance(last, Finding)
    assert not JournalRepair(disk, GROUPS, CLOCK, None).run().actions
    disk.flip_bit(f"{JOURNAL.journal}/{1:020}.log", DATA_START + 400, 0)
    assert [each.flaw for each in verify(disk, DATA)[-1].findings] == [Flaw.JOURNAL]


@pytest.mark.long
def test_without_keys_the_backup_of_a_running_node_waits_for_its_journal():
    async def scenario(cluster: MovingCluster, node: SimNode) -> None:
        await produce(cluster, node, VALUES)
        disk = node.disk
        disk.lock(f"{DATA}/node.lock")
        call: BlockingCall = BlockingCall()
        await call.run(lambda: copy_node(disk, DATA, "backup", node.clock, sleep=call.sleep))
        assert values_in(disk, f"backup/groups/{GROUP}", KEYS) == VALUES

    run(scenario, KEYS)


def with_further_worker(disk: SimDisk) -> str:
    """Give the node a worker with copies of its files, and return the directory of that one."""
    worker = f"{DATA}/workers/1"

    def copy(source: str, target: str) -> None:
        try:
            names = disk.list_directory(source)
        except NotADirectoryError:
            replace_file(disk, target, disk.content(source))
            return
        disk.make_directory(target)
        for name in names:
            copy(f"{source}/{name}", f"{target}/{name}")

    copy(DATA, "worker")
    disk.make_directory(f"{DATA}/workers")
    disk.rename("worker", worker)
    return worker


def test_each_worker_has_a_journal_of_its_own():
    disk = crashed()
    worker = with_further_worker(disk)
    copy_node(disk, DATA, "backup", CLOCK)
    assert values_in(disk, f"backup/workers/1/groups/{GROUP}") == VALUES
    disk.remove_directory(f"{worker}/groups.journal")
    reports = {report.directory: report for report in verify(disk, DATA)}
    assert [path for path, each in reports.items() if not each.is_clean] == [f"{worker}/groups"]
    assert reports[REPLICA].end_offset == COUNT


def test_without_keys_a_backup_waits_for_all_workers_at_once():
    disk = crashed(keys=KEYS)
    workers = [DATA, with_further_worker(disk)]
    for worker in workers:
        disk.lock(f"{worker}/node.lock")
    waits = []

    class Later(FixedClock):
        def wall_ms(self) -> int:
            return len(waits)  # the term of a new journal

    def replace_journals(duration_s: float) -> None:
        """Act as workers that have written all their batches, and have begun new journals."""
        waits.append(duration_s)
        for paths in (JournalPaths(f"{worker}/groups") for worker in workers):
            disk.remove(paths.anchor)
            disk.remove_directory(paths.journal)
            JournalFiles(disk, paths.groups, Later(), GroupList(disk, paths.groups), KEYS).prepare()

    copy_node(disk, DATA, "backup", FixedClock(), sleep=replace_journals)
    assert len(waits) == 2  # one for each pass


@pytest.mark.long
@pytest.mark.parametrize("keys", [None, KEYS], ids=["plain", "keys"])
def test_a_follower_and_a_copy_keep_up_while_records_move_from_the_journal_to_the_segment(keys):
    async def scenario(cluster: MovingCluster, node: SimNode) -> None:
        disk = node.disk
        disk.lock(f"{DATA}/node.lock")
        disk.make_directory("copy")
        copy = LogCopy(disk, REPLICA, "copy")
        written: list[bytes] = []

        def check() -> None:
            assert follower.end_offset == len(written)
            assert [record.value for record in follower.read()] == written
            assert [record.value for record in follower.read(reverse=True)] == written[::-1]
            assert len(list(follower.read(since=1, contains=b"value"))) == len(written)
            copy.run(journaled_batches(disk, GROUPS, keys).get(GROUP, ()), keys)
            assert not verify(disk, "copy", ring=keys)[0].findings
            assert values_in(disk.copy(), "copy", keys) == written

        with follower_of(disk, keys) as follower:
            # The second journal is a new one, and the third replaces that between two reads.
            for is_read_without_journal in (True, False, True):
                for _ in range(2):
                    values = [b"value %d" % (len(written) + number) for number in range(2)]
                    await produce(cluster, node, values)
                    written += values
                    check()
                with closing(FollowedLog(disk, REPLICA, CLOCK, keys)) as segments:
                    assert segments.end_offset < len(written)
                await cluster.until(lambda: not has_journal(disk, GROUPS))
                if is_read_without_journal:
                    check()

    run(scenario, keys)


def lose_journal(disk: SimDisk, loss: str) -> None:
    if loss == "damaged":
        damage_write_of(disk, VALUES[4])
    elif loss == "missing":
        disk.remove_directory(JOURNAL.journal)
    else:
        anchor = load_anchor(disk, JOURNAL)
        newer = {"earlier": {"term": anchor.term + 1}, "shorter": {"last_index": 1000}}[loss]
        replace_file(disk, JOURNAL.anchor, replace(anchor, **newer).encode())


@pytest.mark.parametrize("loss", ["damaged", "missing", "earlier", "shorter"])
def test_each_program_reports_a_lost_journal(loss):
    disk = crashed()
    lose_journal(disk, loss)
    for directory in (DATA, REPLICA):
        report = verify(disk, directory)[-1]
        assert (report.directory, report.is_clean) == (GROUPS, False)
    assert not isinstance(list(dump(disk, REPLICA, with_journal=True))[-1], DumpedBatch)
    with pytest.raises(Corrupt, match="journal"):
        copy_node(disk, DATA, "backup", CLOCK)
    with pytest.raises(Corrupt, match="journal"):
        back_up_log(disk, REPLICA, "one", CLOCK)
    with pytest.raises(StorageError, match="journal"):
        follower_of(disk)
    with pytest.raises(UnusableDirectory, match=f"quorumlog log repair {GROUPS}"):
        recover(disk)
    JournalRepair(disk, GROUPS, CLOCK, None).run()
    recover(disk)
    assert loss in ("missing", "earlier") or values_in(disk, REPLICA) == VALUES


def test_the_repair_counts_the_records_of_a_journal_that_was_put_back():
    disk = crashed()
    disk.rename(JOURNAL.journal, "left-behind")
    JournalFiles(disk, GROUPS, CLOCK, GroupList(disk, GROUPS)).load()  # as a start of the node
    disk.rename("left-behind", JOURNAL.journal)
    repair = JournalRepair(disk, GROUPS, CLOCK, None)
    for report in (repair.plan(), repair.run()):
        assert report.actions[-1].lost == ((COUNT, None),)
    assert values_in(disk, REPLICA) == VALUES


def test_replicas_are_not_repaired_apart_from_the_data_directory_that_has_their_journal():
    """As with the target of a link ``groups``. The lock of the node is not visible from there."""
    disk = crashed()
    disk.rename(GROUPS, "volume")
    with pytest.raises(UnusableDirectory, match="not in the data directory"):
        JournalRepair(disk, "volume", CLOCK, None).run()
    assert not disk.exists(f"volume/{GROUP}/recovering")


def test_a_journal_is_not_repaired_as_an_ordinary_log_or_beside_its_node():
    disk = crashed()
    with pytest.raises(UnusableDirectory, match="is the journal of a node"):
        verify(disk, JOURNAL.journal)
    disk.lock(f"{DATA}/node.lock")
    with pytest.raises(LogLocked):
        JournalRepair(disk, GROUPS, CLOCK, None).run()


@pytest.mark.long
def test_a_repair_of_a_journal_that_a_crash_interrupts_can_be_repeated():
    image = crashed()
    damage_write_of(image, VALUES[4])
    image = image.copy()
    JournalRepair(whole := image.copy(), GROUPS, CLOCK, None).run()
    for change in range(1, whole.changes + 1):
        disk = image.copy()
        disk.crash_before(change)
        with suppress(SimulatedCrash):
            JournalRepair(disk, GROUPS, CLOCK, None).run()
        disk.crash()
        assert not JournalRepair(disk, GROUPS, CLOCK, None).run().refusals
        assert values_in(disk, REPLICA) == VALUES, change
        assert values_in(disk, f"{GROUPS}/1")[-1] == VALUES[3], change
        assert disk.exists(f"{REPLICA}/recovering")
        assert marker_of_loss(disk, REPLICA) is None


def test_an_only_copy_opens_again_after_the_repair_of_its_journal():
    async def scenario(cluster: MovingCluster, node: SimNode) -> None:
        await produce(cluster, node, VALUES)
        cluster.crash(node)
        await cluster.until(lambda: not node.up)
        # The write after the last acknowledged one, so that the checkers miss no record.
        disk = node.disk
        with closing(Log.open(disk, JOURNAL.journal, LogConfig(), CLOCK, is_complete=True)) as log:
            log.append(
                [Draft.of(b"doomed", kind=Kind.NOOP).stamp(log.next_index, log.last_term, 0, 0)]
            )
        damage_write_of(disk, b"doomed")

        planned = JournalRepair(ReadOnlyDisk(disk), GROUPS, CLOCK, None).plan()
        done = JournalRepair(disk, GROUPS, CLOCK, None).run()
        assert [each.lost for each in planned.actions] == [each.lost for each in done.actions]
        assert done.actions[-1].lost == ((COUNT, None),)
        assert not JournalRepair(disk, GROUPS, CLOCK, None).plan().actions
        cluster.restart(node)
        await cluster.until(lambda: cluster.leader(GROUP) is node)
        await cluster.led()
        await publish_commits(cluster, node)
        await produce(cluster, node, [b"later"])
        await asyncio.sleep(0.1)
        with follower_of(disk) as follower:
            assert [record.value for record in follower.read()] == [*VALUES, b"later"]

    run(scenario)
