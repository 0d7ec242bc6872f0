"""Repairs in situations that whole simulated clusters reach too rarely. Each scenario finds a
mutant of :mod:`sim.mutants_of_repair`."""

import asyncio
from contextlib import suppress
from unittest.mock import patch

from quorumlog.errors import Corrupt
from quorumlog.log.format.batch import Draft, Kind
from quorumlog.log.format.records import encode_body
from quorumlog.log.format.transaction_end import Outcome
from quorumlog.log.holes.patcher import Changing
from quorumlog.log.segments.paths import index_path_of
from quorumlog.replication.catch_up.messages import COPY_QUESTION, is_repair_message
from quorumlog.replication.catch_up.resync import is_recovering
from quorumlog.replication.core.members import Members
from quorumlog.server.cleaning import aborted
from quorumlog.types import RecordData
from sim.holes import stored_segments
from support.cleaned_transactions import COMPACTED, Cleaned, values_of
from support.damaged_cluster import DIRECTORY, DamagedCluster
from support.replica_cluster import draft
from support.waiting import until


async def _filled(count: int, **log_config: int) -> tuple[DamagedCluster, list[str]]:
    """A cluster and its nodes, the leader first."""
    cluster = DamagedCluster(**log_config)
    await cluster.open()
    await cluster.write(*(b"%d/" % number + b"x" * 300 for number in range(count)))
    leader = await cluster.leader_node()
    return cluster, sorted(cluster.nodes, key=lambda node: node != leader)


async def _write_alone(cluster: DamagedCluster, leader: str, *values: bytes) -> None:
    """Cut the leader off, and let it store batches that are never committed."""
    replica = cluster.replica(leader)
    cluster.wire.cut.add(leader)
    for value in values:
        replica.propose(draft(value)).add_done_callback(lambda done: done.exception())
    await until(lambda: replica.log.written_index == replica.log.last_index)


async def another_history() -> None:
    """A former leader has other batches, which fit into a hole among the changes of the term."""
    cluster, (old, node, other) = await _filled(3)
    await _write_alone(cluster, old, b"wrong", b"wrong")
    await cluster.write(b"right", b"right", b"last")
    cluster.kill()
    cluster.wire.cut.clear()
    places = cluster.record_places(node)
    cluster.destroy(node, places[2], places[4])
    await cluster.open_node(old)
    await cluster.open_node(node)
    await asyncio.sleep(5)
    assert not any(b"wrong" in cluster.disks[node].content(it) for it in cluster.segments(node))
    await cluster.open_node(other)
    await cluster.assert_healed()
    await cluster.close()


async def hidden_members() -> None:
    """A learner could win by the members that it knows without the destroyed configurations."""
    cluster, (leader, voter, learner) = await _filled(3)
    await cluster.replica(leader).change_members(Members((leader, voter), learners=(learner,)))
    await cluster.write(b"last")
    term = cluster.replica(leader).core.term
    cluster.kill()
    for node in (voter, learner):
        for place in cluster.places(node):
            if place[2].kind is Kind.CONFIG:
                cluster.destroy(node, place)
        await cluster.open_node(node)
    await asyncio.sleep(10)
    assert [cluster.replica(node).core.term for node in (voter, learner)] == [term, term]
    await cluster.open_node(leader)
    await cluster.assert_healed()
    assert cluster.replica(learner).core.members.learners == (learner,)
    await cluster.close()


async def power_cut_after_a_repair() -> None:
    """The node has counted the repair, so the other copies may be lost from now on."""
    cluster, (_, node, _) = await _filled(30, segment_bytes=4096)
    cluster.flip(node, cluster.record_places(node)[2])
    cluster.scrub(node)
    await until(lambda: cluster.repairs(node).counts.batches)
    durable = stored_segments(cluster.disks[node], DIRECTORY, durable=True)
    assert all(each.is_whole for each in durable)
    await cluster.close()


async def truncation_during_a_repair() -> None:
    """The copy arrives when a new leader has put other batches in the place of the hole."""
    cluster, (old, *_) = await _filled(3)
    await _write_alone(cluster, old, b"never committed")
    path, at, header = cluster.places(old)[-1]
    copy = cluster.disks[old].content(path)[at : at + header.size_bytes]
    patcher = cluster.replica(old).log.patcher()
    written = patcher.describe(patcher.segment_named(path))
    await cluster.write(b"committed")
    cluster.wire.cut.clear()
    await cluster.settle()
    with suppress(Changing):
        patcher.overwrite(written, at, copy)
    assert all(each.is_whole for each in stored_segments(cluster.disks[old], DIRECTORY))
    await cluster.assert_healed()
    await cluster.close()


async def last_copy_in_a_log_beyond_repair() -> None:
    """One replica has lost a segment without a trace, and the others a batch that it still has."""
    cluster, (leader, node, other) = await _filled(30, segment_bytes=4096)
    for each in (leader, other):
        cluster.flip(each, cluster.record_places(each)[25])
    handlers = dict(cluster.wire.handlers)
    for each in (leader, other):
        cluster.wire.handlers[each] = _without_copies(handlers[each])
    disk, path = cluster.disks[node], cluster.segments(node)[1]
    disk.remove(path)
    disk.remove(index_path_of(path))
    cluster.wire.processes[node].context().run(cluster.hosts[node].file_watch.start)
    await until(lambda: cluster.damage(node) or is_recovering(disk, DIRECTORY))
    await asyncio.sleep(10)
    assert not is_recovering(disk, DIRECTORY)
    cluster.wire.handlers.update(handlers)
    await until(lambda: is_recovering(disk, DIRECTORY))
    await until(lambda: not is_recovering(disk, DIRECTORY))
    await cluster.settle()
    assert await cluster.read({}, node=node) == dict(enumerate(cluster.values))
    await cluster.close()


def _without_copies(deliver):
    def handler(sender, group, payload):
        if not is_repair_message(payload) or payload[0] == COPY_QUESTION:
            deliver(sender, group, payload)

    return handler


async def less_compacted_peer() -> None:
    async with Cleaned() as cluster:
        await cluster.writers()
        for records in (
            [RecordData(b"removed", b"a"), RecordData(b"kept", b"b")],
            [RecordData(b"new", b"a")],
            [RecordData(b"last")],
        ):
            await cluster.replica().propose(Draft.of(encode_body(records), len(records)))
        with patch.object(cluster.replica("c").trimmer, "compact", _does_nothing):
            await cluster.configure(**COMPACTED)
            await _check_nothing_returns(cluster)
        await cluster.wait(15)
        assert values_of(cluster.stored()) == [b"kept", b"new", b"last"]


async def unpurged_peer() -> None:
    with patch.multiple(aborted, PURGE_AT=1, SEAL_AT=1):
        async with Cleaned() as cluster:
            writer, _ = await cluster.writers()
            with patch.object(cluster.replica("c").trimmer, "compact", _does_nothing):
                for value, outcome in ((b"removed", Outcome.ABORT), (b"kept", Outcome.COMMIT)):
                    await writer.send(value)
                    await writer.end(outcome)
                await _check_nothing_returns(cluster)
            await cluster.wait(15)
            assert values_of(cluster.stored()) == [b"kept"]


async def _check_nothing_returns(cluster: Cleaned) -> None:
    """Node a loses its first record batch, while the only other one has not cleaned it."""
    await cluster.wait(15)
    host, log = cluster.nodes["a"].host, cluster.replica().log

    def has_removed(name: str) -> bool:
        disk, segments = cluster.nodes[name].host.disk, cluster.replica(name).log.segments()
        return any(b"removed" in disk.content(each.path) for each in segments)

    assert [has_removed(name) for name in "ac"] == [False, True]
    await cluster.power_off("b")
    log.maintenance.drop_cache()
    segment = stored_segments(host.disk, log.directory)[0]
    at, batch = next(each for each in segment.batches.items() if each[1].header.next_offset)
    host.disk.zero(segment.path, at, batch.size_bytes)
    host.report_damage(cluster.group("t"), Corrupt(segment.path, at, "a batch", "zeros"))
    for _ in range(20):
        await cluster.wait(0.25)
        assert not has_removed("a")
    assert host.repairs.damage()


async def _does_nothing(*arguments: object) -> None:
    pass
