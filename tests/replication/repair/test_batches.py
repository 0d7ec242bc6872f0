"""A replica repairs single batches from its peers, and keeps its log and its vote."""

import asyncio
import errno
from contextlib import closing
from dataclasses import replace
from random import Random

import pytest
from structlog.testing import capture_logs

from quorumlog.errors import (
    Corrupt,
    DiskFull,
    InvalidArgument,
    KeyMissing,
    ProtocolError,
    Unavailable,
)
from quorumlog.log.format.batch import HEADER_SIZE, Kind
from quorumlog.log.inspection.verify import verify
from quorumlog.log.segments.key_ring import KeyRing
from quorumlog.log.segments.paths import index_path_of
from quorumlog.log.segments.segment import DATA_START
from quorumlog.replication.catch_up.messages import (
    COPY_ANSWER,
    COPY_QUESTION,
    is_repair_message,
)
from quorumlog.replication.catch_up.resync import is_recovering, quarantined_directories
from quorumlog.replication.core.members import Members
from quorumlog.replication.repair.damage import MEMORY, NO_COPY, Outlook
from quorumlog.replication.repair.messages import (
    CopyAnswer,
    CopyQuestion,
    Match,
    decode_copy_message,
)
from support.damaged_cluster import DIRECTORY, DamagedCluster
from support.replica_cluster import GROUP, Machine, draft, values_of
from support.virtual_time import simulated
from support.waiting import until

PAGE = 4096
APPEND_REQUEST = 3


def keys(seed=1):
    return KeyRing("k", {"k": Random(seed).randbytes(32)}, Random(seed).randbytes)


async def cluster_with(count=60, size=3, segment_bytes=8192, **options):
    """A cluster with several segments, its leader's node, and the other nodes."""
    cluster = DamagedCluster(size, segment_bytes=segment_bytes, **options)
    await cluster.open()
    await cluster.write(*(b"%d/" % number + bytes([1]) * 300 for number in range(count)))
    leader = await cluster.leader_node()
    return cluster, leader, [node for node in cluster.nodes if node != leader]


def drop(cluster, node, *kinds):
    """Let ``node`` lose the messages of these types."""
    deliver = cluster.wire.handlers[node]

    def filtered(sender, group, payload):
        if group != GROUP or payload[0] not in kinds:
            deliver(sender, group, payload)

    cluster.wire.handlers[node] = filtered
    return deliver


def now():
    return asyncio.get_running_loop().time()


@pytest.mark.parametrize("is_encrypted", [False, True])
@pytest.mark.parametrize("offset", [0, 30, 59])
@pytest.mark.parametrize("at", [20, HEADER_SIZE + 9])
@simulated
async def test_a_leader_repairs_a_flipped_bit_while_its_reader_waits(at, offset, is_encrypted):
    cluster, node, _ = await cluster_with(keys=keys() if is_encrypted else None)
    leader, place = cluster.replica(node), cluster.record_places(node)[offset]
    term, began_s = leader.core.term, now()
    cluster.flip(node, place, at)
    await cluster.assert_readable()
    assert now() - began_s < 0.2
    assert cluster.replica(node) is leader
    assert (leader.serving, leader.core.term) == (True, term)
    (repair,) = cluster.repairs(node).recent
    assert (repair.offsets, repair.batches) == (range(offset, offset + 1), 1)
    assert cluster.hosts[node].counts.corruptions == 1
    await cluster.assert_healed()
    await cluster.close()
    (report,) = verify(cluster.disks[node], DIRECTORY, ring=cluster.log_config.keys)
    assert [each for each in report.findings if each.severity != "note"] == []


@pytest.mark.long
@simulated
async def test_a_repair_moves_and_reads_little_of_a_large_segment():
    cluster, node, _ = await cluster_with(3000, segment_bytes=8 << 20)
    place = cluster.record_places(node)[1500]
    cluster.flip(node, place)
    read_bytes = sum(disk.read_bytes for disk in cluster.disks.values())
    leader = cluster.replica(node)
    await cluster.on(node, leader.read(lambda: leader.log.batch_at(1500)))
    assert cluster.copied_bytes < place[2].size_bytes + 100
    assert sum(disk.read_bytes for disk in cluster.disks.values()) - read_bytes < 300_000
    await cluster.close()


@pytest.mark.parametrize("is_encrypted", [False, True])
@pytest.mark.parametrize("segment_bytes", [16 * 1024, 1 << 20])
@pytest.mark.parametrize("down", ["", "stop", "kill"])
@pytest.mark.parametrize("how", ["zero", "error"])
@simulated
async def test_each_replica_loses_another_page(how, down, segment_bytes, is_encrypted):
    ring = keys() if is_encrypted else None
    cluster, _, _ = await cluster_with(segment_bytes=segment_bytes, keys=ring)
    if down:
        await cluster.stop() if down == "stop" else cluster.kill()
    for number, node in enumerate(cluster.nodes):
        path, position = cluster.segments(node)[0], DATA_START + number * PAGE
        if how == "zero":
            cluster.disks[node].zero(path, position, PAGE)
        else:
            cluster.disks[node].spoil_page(path, position)
    for node in cluster.nodes if down else ():
        await cluster.open_node(node)
    await cluster.assert_readable()
    await cluster.assert_healed()
    await cluster.close()


@simulated
async def test_a_batch_in_memory_needs_no_peer():
    cluster = DamagedCluster(1)
    cluster.log_config = replace(cluster.log_config, tail_cache_bytes=1 << 20)
    await cluster.open()
    await cluster.write(b"one", b"two")
    cluster.flip("n0", cluster.record_places("n0")[0])
    await cluster.assert_healed()
    assert [each.sources for each in cluster.repairs("n0").recent] == [(MEMORY,)]
    await cluster.close()


@simulated
async def test_a_flipped_bit_in_a_header_needs_no_peer():
    cluster, node, _ = await cluster_with(size=1)
    for at in range(0, HEADER_SIZE, 7):
        cluster.flip(node, cluster.record_places(node)[5], at)
        await cluster.assert_readable()
    await cluster.close()


@simulated
async def test_a_frozen_peer_delays_a_reader_by_less_than_two_seconds():
    cluster, node, others = await cluster_with()
    drop(cluster, others[0], COPY_QUESTION, 68)
    cluster.flip(node, cluster.record_places(node)[5])
    began_s = now()
    await cluster.assert_readable()
    assert 0.3 < now() - began_s < 1
    await cluster.close()


@simulated
async def test_a_follower_that_catches_up_gets_the_batches_that_its_leader_had_lost():
    cluster, node, (behind, _) = await cluster_with(5)
    cluster.wire.cut.add(behind)
    await cluster.write(*(b"more %d" % number + bytes(300) for number in range(40)))
    for offset in (7, 20, 44):
        cluster.flip(node, cluster.record_places(node)[offset])
    cluster.wire.cut.clear()
    await cluster.settle()
    assert cluster.repairs(node).counts.batches == 3
    assert cluster.replica(node).serving
    await cluster.assert_healed()
    await cluster.close()


@simulated
async def test_a_state_is_built_across_a_repaired_hole():
    cluster, _, _ = await cluster_with(machine=Machine)
    values = list(values_of(await cluster.leader()))
    cluster.kill()
    for number, node in enumerate(cluster.nodes):
        places = cluster.record_places(node)
        cluster.destroy(node, places[50 + 2 * number], places[51 + 2 * number])
        cluster.flip(node, places[number])
        await cluster.open_node(node)
    await cluster.settle()
    assert [values_of(cluster.replica(node)) for node in cluster.nodes] == [values] * 3
    await cluster.close()


@simulated
async def test_a_replica_with_a_hole_votes_and_keeps_a_committed_batch_from_being_replaced():
    cluster, node, (damaged, behind) = await cluster_with(5)
    cluster.wire.cut.add(behind)
    await cluster.write(b"on two replicas", b"last")
    cluster.kill()
    cluster.wire.cut.clear()
    cluster.destroy(damaged, cluster.record_places(damaged)[5])
    await cluster.open_node(damaged)
    await cluster.open_node(behind)
    await asyncio.sleep(20)
    assert not any(cluster.replica(each).serving for each in cluster.hosts)
    ((outlook, silent),) = [(each.outlook, each.silent) for each in cluster.damage(damaged)]
    assert (outlook, silent) == (Outlook.SILENT, (node,))
    await cluster.open_node(node)
    await cluster.assert_healed()
    await cluster.close()


@simulated
async def test_a_replica_does_not_lead_while_a_hole_may_hide_its_members():
    cluster, node, others = await cluster_with(5)
    leader = cluster.replica(node)
    await leader.change_members(Members((node, others[0]), learners=(others[1],)))
    await cluster.write(b"last")
    cluster.kill()
    for place in cluster.places(others[1]):
        if place[2].kind is Kind.CONFIG:
            cluster.destroy(others[1], place)
    await cluster.open_node(others[0])
    drop(cluster, others[0], COPY_QUESTION, 68)
    await cluster.open_node(others[1])
    # By its first members, it could win with the vote of the other one.
    await asyncio.sleep(10)
    assert cluster.replica(others[1]).core.term == leader.core.term
    await cluster.open_node(node)
    await until(lambda: not cluster.replica(others[1]).may_hide_members)
    assert cluster.replica(others[1]).core.members.learners == (others[1],)
    await cluster.close()


@pytest.mark.parametrize("changes_term", ["never", "among committed batches", "in the tail"])
@simulated
async def test_destroyed_headers_in_a_replaced_tail_do_not_block_the_only_other_replica(
    changes_term,
):
    cluster, node, others = await cluster_with(5)
    if changes_term == "among committed batches":
        await cluster.move_leader(others[0])
        await cluster.move_leader(node)
    leader = cluster.replica(node)
    cluster.wire.cut.add(node)
    for _ in range(3):
        leader.propose(draft(b"uncommitted")).add_done_callback(lambda done: done.exception())
    if changes_term == "in the tail":
        # It wins once more, but no batch leaves it.
        hear = {each: drop(cluster, each, APPEND_REQUEST) for each in others}
        cluster.wire.cut = {others[0]}
        await until(lambda: leader.log.last_term > 1)
        cluster.wire.cut = {node}
        cluster.wire.handlers.update(hear)
    await cluster.write(b"of the next leader")
    cluster.kill()
    cluster.wire.cut.clear()
    cluster.destroy(node, cluster.record_places(node)[4], cluster.places(node)[-2])
    await cluster.open_node(node)
    await cluster.open_node(others[0])
    await cluster.write(b"both have this")
    assert await cluster.read({}, node=node) == dict(enumerate(cluster.values))
    # Only unknown terms cost the log.
    is_given_up = bool(quarantined_directories(cluster.disks[node], DIRECTORY))
    assert is_given_up == (changes_term == "in the tail")
    await cluster.close()


@simulated
async def test_a_batch_of_another_history_is_refused():
    """A cut-off leader has other batches of the same size at these indexes."""
    cluster, old, others = await cluster_with(5)
    leader = cluster.replica(old)
    cluster.wire.cut.add(old)
    for _ in range(3):
        leader.propose(draft(b"wrong")).add_done_callback(lambda done: done.exception())
    await cluster.write(b"right", b"last")
    cluster.kill()
    cluster.wire.cut.clear()
    cluster.destroy(others[0], cluster.places(others[0])[-3], cluster.record_places(others[0])[5])
    await cluster.open_node(old)
    await cluster.open_node(others[0])
    await asyncio.sleep(5)
    assert [each.offsets for each in cluster.damage(others[0])] == [range(5, 6)]
    await cluster.open_node(others[1])
    await cluster.assert_healed()
    await cluster.close()


@simulated
async def test_a_copy_that_is_damaged_on_its_way_is_not_written():
    cluster, node, others = await cluster_with()
    deliver, spoiled = cluster.wire.handlers[node], []

    def spoil_the_first(sender, group, payload):
        if group == GROUP and payload[0] == COPY_ANSWER and not spoiled:
            spoiled.append(sender)
            payload = memoryview(bytes(payload[:-1]) + bytes([payload[-1] ^ 1]))
        deliver(sender, group, payload)

    cluster.wire.handlers[node] = spoil_the_first
    cluster.flip(node, cluster.record_places(node)[5])
    await cluster.assert_readable()
    assert cluster.repairs(node).recent[0].sources == tuple({*others} - {*spoiled})
    await cluster.close()


@pytest.mark.long
@pytest.mark.parametrize("how", ["flip", "error", "missing"])
@pytest.mark.parametrize("fault", ["power", "error"])
@simulated
async def test_a_failure_at_any_change_of_a_repair_loses_nothing(fault, how):
    clusters = []  # what has died in them is kept from the destructors
    for change in range(1, 100):
        cluster, _, (node, _) = await cluster_with(30, segment_bytes=4096)
        clusters.append(cluster)
        disk, place = cluster.disks[node], cluster.record_places(node)[12]
        cluster.flip(node, place) if how == "flip" else disk.spoil_page(*place[:2])
        if how == "missing":
            disk.remove(place[0])
            disk.sync_directory(DIRECTORY)
        first = disk.changes
        if fault == "error":
            disk.fail_at(change, errno.EIO)
        process = cluster.wire.processes[node]
        process.context().run(cluster.hosts[node].report_damage, GROUP, Corrupt(*place[:2], "", ""))
        for _ in range(3000):
            await asyncio.sleep(0.0002)
            if disk.changes - first >= change and fault == "power":
                break
        has_ended = disk.changes - first < change
        disk.clear_hooks()
        cluster.power_cut(node)
        await cluster.open_node(node)
        cluster.scrub()
        await cluster.write(b"next")
        await until(lambda c=cluster, n=node: not c.repairs(n).is_examining(GROUP))
        assert await cluster.read({}, node=node) == dict(enumerate(cluster.values))
        await cluster.close()
        if has_ended:
            return
    pytest.fail("the repair has no end")


# -- more than batches ---------------------------------------------------------------------------


@pytest.mark.parametrize("number", [0, 1, -1])
@pytest.mark.parametrize("down", ["", "stop"])
@pytest.mark.parametrize("how", ["flip", "zero", "flip encrypted"])
@simulated
async def test_the_header_of_a_segment_is_restored(how, down, number):
    cluster, _, _ = await cluster_with(keys=keys() if "encrypted" in how else None)
    if down:
        await cluster.stop()
    for node in cluster.nodes:
        path = cluster.segments(node)[number]
        cluster.disks[node].zero(path, 0, PAGE) if how == "zero" else cluster.disks[node].flip_bit(
            path, 100, 1
        )
        if down:
            await cluster.open_node(node)
    await cluster.assert_readable()
    await cluster.assert_healed()
    assert cluster.copied_bytes == 0
    await cluster.close()


@pytest.mark.parametrize("number", [1, -1])
@simulated
async def test_a_running_replica_writes_the_first_pages_of_a_segment_again(number):
    cluster, _, _ = await cluster_with()
    for node in cluster.nodes:
        cluster.disks[node].zero(cluster.segments(node)[number], 0, DATA_START)
    cluster.scrub()
    await until(
        lambda: not any(cluster.repairs(node).is_examining(GROUP) for node in cluster.nodes)
    )
    for node in cluster.nodes:
        cluster.power_cut(node)
    await cluster.open()
    await cluster.assert_healed()
    await cluster.close()


@pytest.mark.parametrize("down", ["", "stop"])
@simulated
async def test_each_replica_loses_another_segment(down):
    cluster, _, _ = await cluster_with(segment_bytes=4096)
    if down:
        await cluster.stop()
    for number, node in enumerate(cluster.nodes):
        cluster.disks[node].remove(cluster.segments(node)[number])
        if down:
            await cluster.open_node(node)
    await asyncio.sleep(1)
    for host in cluster.hosts.values():
        host.file_watch.start()
    await asyncio.sleep(10)
    await cluster.assert_healed()
    await cluster.close()


@simulated
async def test_a_full_disk_delays_the_restoring_of_a_segment_and_costs_no_log():
    cluster, _, (node, _) = await cluster_with(segment_bytes=4096)
    await cluster.stop(node)
    disk = cluster.disks[node]
    disk.remove(cluster.segments(node)[1])
    disk.capacity_bytes = 1 << 40
    disk.capacity_bytes -= disk.space(DIRECTORY).free_bytes - 1000
    with pytest.raises(DiskFull, match="needs disk space for a repair"):
        await cluster.open_node(node)
    await cluster.stop(node)
    disk.capacity_bytes = None
    await cluster.open_node(node)
    await cluster.assert_healed()
    await cluster.close()


def cut(disk, path, size_bytes):
    with closing(disk.open(path)) as file:
        file.truncate(size_bytes)
        file.sync()


ACCIDENTS = {
    "cut in a batch": lambda disk, path: cut(disk, path, DATA_START + 1000),
    "cut before the batches": lambda disk, path: cut(disk, path, DATA_START),
    "cut in the marks": lambda disk, path: cut(disk, path, PAGE + 10),
    "emptied": lambda disk, path: cut(disk, path, 0),
    "no header": lambda disk, path: disk.zero(path, 0, PAGE),
    "no marks": lambda disk, path: disk.zero(path, PAGE, 2 * PAGE),
    "no first pages": lambda disk, path: disk.zero(path, 0, DATA_START + 500),
    "only zeros": lambda disk, path: disk.zero(path, 0, len(disk.content(path))),
}


@pytest.mark.parametrize("is_encrypted", [False, True])
@pytest.mark.parametrize("down", ["", "stop", "kill"])
@pytest.mark.parametrize("accident", ACCIDENTS)
@simulated
async def test_each_replica_loses_a_part_of_another_sealed_segment(accident, down, is_encrypted):
    cluster, _, _ = await cluster_with(segment_bytes=4096, keys=keys() if is_encrypted else None)
    if down:
        await cluster.stop() if down == "stop" else cluster.kill()
    for number, node in zip((0, 2, -2), cluster.nodes, strict=True):
        ACCIDENTS[accident](cluster.disks[node], cluster.segments(node)[number])
        if down:
            await cluster.open_node(node)
    await cluster.assert_readable()
    await cluster.assert_healed()
    await cluster.close()


@pytest.mark.parametrize("down", ["stop", "kill"])
@simulated
async def test_a_cut_active_segment_costs_the_vote_only_after_a_crash(down):
    cluster, _, others = await cluster_with(segment_bytes=1 << 20)
    await cluster.stop() if down == "stop" else cluster.kill()
    damaged = others if down == "stop" else others[:1]
    for node in damaged:
        cut(cluster.disks[node], cluster.segments(node)[-1], DATA_START + 5000)
        await cluster.open_node(node)
        assert cluster.replica(node).core.recovering == (down == "kill")
    # The others have lost a batch that only these have.
    for node in set(cluster.nodes) - set(damaged):
        cluster.flip(node, cluster.record_places(node)[3])
    for node in sorted(set(cluster.nodes) - set(damaged)):
        await cluster.open_node(node)
    await cluster.assert_readable()
    await until(lambda: not any(cluster.replica(node).core.recovering for node in damaged))
    await cluster.assert_healed()
    await cluster.close()


@simulated
async def test_a_log_is_given_up_only_when_the_peers_have_confirmed_all_of_it():
    cluster, leader, (node, other) = await cluster_with(segment_bytes=4096)
    disk, path = cluster.disks[node], cluster.segments(node)[1]
    disk.remove(path)
    disk.remove(index_path_of(path))
    for each in (leader, other):
        cluster.flip(each, cluster.record_places(each)[40])
    # They cannot repair that batch, so this replica has the only copy.
    hear = {each: drop(cluster, each, COPY_ANSWER, 69) for each in (leader, other)}
    cluster.hosts[node].file_watch.start()
    await asyncio.sleep(30)
    assert quarantined_directories(disk, DIRECTORY) == []
    assert [each.outlook for each in cluster.damage(node)] == [Outlook.DELAYED]
    cluster.wire.handlers.update(hear)
    await until(lambda: quarantined_directories(disk, DIRECTORY))
    await until(lambda: not is_recovering(disk, DIRECTORY))
    await cluster.settle()
    assert await cluster.read({}, node=node) == dict(enumerate(cluster.values))
    await cluster.close()


@simulated
async def test_a_replica_that_has_given_up_its_log_votes_by_its_end_also_after_a_restart():
    cluster, leader, (node, other) = await cluster_with()
    end = cluster.replica(node).log.last_term, cluster.replica(node).log.last_index
    cluster.kill(leader, other)
    error = Corrupt("another file", 0, "this", "that")
    cluster.wire.processes[node].context().run(cluster.hosts[node].report_damage, GROUP, error)
    await until(lambda: cluster.replica(node).core.recovering)
    cluster.power_cut(node)
    await cluster.open_node(node)
    assert cluster.replica(node).core.former_end == end
    await cluster.open_node(other)
    await cluster.write(b"with one intact replica of three")
    await cluster.close()


def lose_segment(disk, paths):
    disk.remove(paths[1])
    disk.remove(index_path_of(paths[1]))


@pytest.mark.parametrize("down", ["stop", "kill"])
@simulated
async def test_two_logs_that_cannot_be_opened_elect_the_third(down):
    cluster, leader, others = await cluster_with(segment_bytes=4096)
    log = cluster.replica(leader).log
    end = log.last_term, log.last_index
    await cluster.stop() if down == "stop" else cluster.kill()
    for node in others:
        lose_segment(cluster.disks[node], cluster.segments(node))
        await cluster.open_node(node)
        assert cluster.replica(node).core.former_end == end
    await cluster.open_node(leader)
    await cluster.write(b"with one intact replica of three")
    await cluster.assert_readable()
    await cluster.close()


@pytest.mark.parametrize("loss", ["last segment", "marks", "hard state", "end after a crash"])
@simulated
async def test_a_log_that_cannot_be_opened_does_not_guess_its_end(loss):
    cluster, _, (node, _) = await cluster_with(segment_bytes=4096)
    cluster.kill() if "crash" in loss else await cluster.stop()
    disk, paths = cluster.disks[node], cluster.segments(node)
    lose_segment(disk, paths)
    {
        "last segment": lambda: disk.remove(paths[-1]),
        "marks": lambda: disk.zero(paths[-1], PAGE, 2 * PAGE),
        "hard state": lambda: disk.remove(f"{DIRECTORY}/hard-state"),
        "end after a crash": lambda: cut(disk, paths[-1], DATA_START + 10),
    }[loss]()
    await cluster.open_node(node)
    core = cluster.replica(node).core
    assert (core.recovering, core.former_end) == (True, None)
    await cluster.close()


@pytest.mark.parametrize("is_encrypted", [False, True])
@pytest.mark.parametrize("how", ["flip", "zero"])
@simulated
async def test_a_quarantined_log_supplies_the_only_copy_of_a_batch(how, is_encrypted):
    cluster, leader, (node, other) = await cluster_with(keys=keys() if is_encrypted else None)
    await cluster.stop(node)
    cluster.disks[node].zero(cluster.segments(node)[-1], 0, DATA_START)
    for each in (leader, other):
        places = cluster.record_places(each)
        if how == "flip":
            cluster.flip(each, places[5])
        else:
            cluster.destroy(each, places[5], places[9])
    await cluster.open_node(node)
    assert cluster.replica(node).core.recovering
    await cluster.settle()
    await cluster.assert_readable()
    assert cluster.repairs(leader).recent[0].sources == (node,)
    await cluster.close()


@simulated
async def test_a_leader_without_the_key_of_a_segment_hands_over_and_changes_nothing():
    cluster, node, _ = await cluster_with(keys=keys())
    old, new = Random(1).randbytes(32), Random(2).randbytes(32)
    await cluster.stop()
    cluster.log_config = replace(cluster.log_config, keys=KeyRing("new", {"k": old, "new": new}))
    await cluster.open()
    await cluster.write(b"with the new key")
    await cluster.stop(node)
    both = cluster.log_config
    cluster.log_config = replace(both, keys=KeyRing("new", {"new": new}))
    await cluster.open_node(node)
    await cluster.move_leader(node)
    before = [cluster.disks[node].content(path) for path in cluster.segments(node)[:-1]]
    await cluster.assert_readable()
    assert await cluster.leader_node() != node
    assert "key 'k'" in cluster.repairs(node).unreadable()[GROUP]
    assert [cluster.disks[node].content(path) for path in cluster.segments(node)[:-1]] == before
    with pytest.raises(KeyMissing):
        await cluster.read({}, node=node)
    (await cluster.leader()).transfer_leadership(node)
    await asyncio.sleep(3)
    assert await cluster.leader_node() != node
    await cluster.close()


# -- no copy left --------------------------------------------------------------------------------


@pytest.mark.parametrize("is_encrypted", [False, True])
@pytest.mark.parametrize("segment_bytes", [8192, 1 << 20])
@simulated
async def test_only_the_batches_without_any_copy_are_lost(segment_bytes, is_encrypted):
    ring = keys() if is_encrypted else None
    cluster, _, _ = await cluster_with(segment_bytes=segment_bytes, keys=ring)
    for number, node in enumerate(cluster.nodes):
        places = cluster.record_places(node)
        cluster.destroy(node, places[3 + number], places[6 + number])
    found = {}
    with capture_logs() as logs, pytest.raises(Corrupt, match="the records at offsets 5 to 6"):
        await cluster.read(found)
    assert found == dict(enumerate(cluster.values[:5]))
    assert "batches_not_repaired" in [line["event"] for line in logs]
    await cluster.write(b"the log takes writes")
    assert await cluster.read({}, start=10) == dict(list(enumerate(cluster.values))[10:])
    # The others copy the gap.
    node = await cluster.leader_node()
    await cluster.on(
        node, cluster.repairs(node).accept_loss(GROUP, [cluster.damage(node)[0].indexes], 10)
    )
    assert NO_COPY in cluster.repairs(node).recent[-1].sources
    await cluster.assert_healed(lost=(5, 6))
    await cluster.close()
    for disk in cluster.disks.values():
        (report,) = verify(disk, DIRECTORY, ring=ring)
        assert [each for each in report.findings if each.severity != "note"] == []


@simulated
async def test_an_accepted_loss_spares_other_batches_and_those_with_a_late_copy():
    cluster, node, others = await cluster_with()
    await cluster.stop(others[0])
    for each in cluster.hosts:
        places = cluster.record_places(each)
        for offset in (3, 30):
            cluster.flip(each, places[offset])
    with pytest.raises(Unavailable, match="the record at offset 3 cannot be read"):
        await cluster.read({})
    cluster.scrub(node)
    await until(lambda: len(cluster.damage(node)) == 2)
    first, second = (each.indexes for each in cluster.damage(node))
    await cluster.on(node, cluster.repairs(node).accept_loss(GROUP, [first], 10))
    assert [each.offsets for each in cluster.damage(node)] == [range(30, 31)]
    await cluster.open_node(others[0])
    await cluster.on(node, cluster.repairs(node).accept_loss(GROUP, [second], 10))
    assert await cluster.read({}, start=4, node=node) == dict(list(enumerate(cluster.values))[4:])
    await cluster.close()


@simulated
async def test_a_state_that_consists_of_its_batches_accepts_no_loss():
    cluster, node, _ = await cluster_with(5, machine=Machine)
    with pytest.raises(InvalidArgument):
        await cluster.repairs(node).accept_loss(GROUP, [range(2, 3)], 10)
    await cluster.close()


@simulated
async def test_the_only_replica_of_a_partition_serves_around_a_lost_batch_after_a_crash():
    cluster, node, _ = await cluster_with(size=1)
    cluster.kill()
    cluster.flip(node, cluster.record_places(node)[55])
    await cluster.open_node(node)
    found = {}
    with pytest.raises(Corrupt, match=r"the record at offset 55.*quorumlog log repair"):
        await cluster.read(found)
    assert found == dict(enumerate(cluster.values[:55]))
    assert cluster.hosts[node].damaged_only_copies() == [GROUP]
    await cluster.accept_loss()
    await cluster.assert_healed(lost=[55])
    assert cluster.hosts[node].damaged_only_copies() == []
    await cluster.close()


# -- messages ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "message",
    [CopyQuestion(1 << 63, 4, 9, 100, 10, 3, 5), CopyAnswer(7, Match.SAME, 1, 2, 3, 4, b"batches")],
)
def test_messages_are_decoded_as_they_were_encoded(message):
    encoded = message.encode()
    assert is_repair_message(encoded)
    assert decode_copy_message(encoded) == message
    for size_bytes in range(49):
        with pytest.raises(ProtocolError):
            decode_copy_message(encoded[:size_bytes])


@pytest.mark.parametrize("kind", [68, 69])
def test_the_retired_messages_do_not_reach_a_replica(kind):
    """Release 0.8 sends one after an unanswered question."""
    assert is_repair_message(bytes([kind]) + bytes(24))


@pytest.mark.parametrize("indexes", [(0, 4, 4), (5, 4, 5), (3, 4, 3)])
def test_invalid_questions_are_refused(indexes):
    first, through, anchor = indexes
    with pytest.raises(ProtocolError):
        decode_copy_message(CopyQuestion(1, first, through, 100, anchor, 1, 1).encode())
