"""A replica that catches up appends and applies runs of batches as it would single ones."""

import asyncio
from dataclasses import replace
from random import Random

import pytest

from quorumlog.errors import InvariantViolation
from quorumlog.log.config import LogConfig
from quorumlog.log.format.batch import ENCRYPTED, TRANSACTIONAL, Batch, Draft, Kind, gap_batch
from quorumlog.log.format.records import encode_body
from quorumlog.log.segments.key_ring import KeyRing
from quorumlog.server.partition.machine import PartitionMachine
from quorumlog.server.partition.producers import ProducerTable
from quorumlog.types import RecordData
from sim.disk import SimDisk
from sim.storage.batches import DIRECTORY, content, open_log, plain
from support.brokers import Brokers
from support.call_counts import counted_calls
from support.virtual_time import simulated

RECORD = Draft.of(encode_body([RecordData(b"value")]), 1)


def some_batches(rng, count):
    batches, index, term, offset = [], 1, 1, 0
    for number in range(count):
        term += rng.random() < 0.02
        if rng.random() < 0.03:
            batch = gap_batch(index, rng.choice([1, 3]), offset, 2, term, number // 3)
        else:
            record = Draft.of(encode_body([RecordData(bytes(rng.randrange(99)))] * 2), 2)
            draft = Draft.of(b"", kind=Kind.NOOP) if rng.random() < 0.03 else record
            batch = draft.stamp(index, term, offset, number // 3)
        batches.append(batch)
        index, offset = batch.header.next_index, batch.header.next_offset
    return batches


@pytest.mark.parametrize("is_encrypted", [False, True])
@pytest.mark.parametrize("seed", range(3))
def test_one_append_of_many_batches_writes_the_files_of_many_appends(seed, is_encrypted):
    batches, files = some_batches(Random(seed), 200), []
    for step in 1, 70:
        keys = KeyRing.generate("k", Random(1).randbytes) if is_encrypted else None
        disk = SimDisk(Random(0))
        log = open_log(disk, LogConfig(segment_bytes=9000, index_interval_bytes=2000, keys=keys))
        for first in range(0, len(batches), step):
            log.append(batches[first : first + step])
        assert log.unflushed_bytes == sum(batch.size_bytes for batch in batches)
        assert content(log) == plain(batches)
        log.close()
        names = disk.list_directory(DIRECTORY)
        files.append({name: disk.content(f"{DIRECTORY}/{name}") for name in names})
    assert files[0] == files[1]


@pytest.mark.parametrize(
    "wrong",
    [
        {"index": 12},
        {"base_offset": 11},
        {"term": 1},
        {"timestamp_ms": 8},
        {"index_count": 2},
        {"flags": ENCRYPTED},
    ],
    ids=str,
)
def test_a_wrong_batch_after_a_run_is_refused_and_nothing_is_appended(wrong):
    log = open_log(SimDisk(Random(0)), LogConfig())
    *run, last = (RECORD.stamp(at + 1, 2, at, at) for at in range(11))
    with pytest.raises(InvariantViolation):
        log.append([*run, Batch(replace(last.header, **wrong), last.head, last.body)])
    assert (log.last_index, log.end_offset, log.unflushed_bytes) == (0, 0, 0)
    log.append([*run, last])
    assert content(log) == plain([*run, last])


@pytest.mark.parametrize("seed", range(12))
def test_a_run_leaves_the_state_that_its_single_batches_leave(seed):
    rng = Random(seed)
    single, together = PartitionMachine(), PartitionMachine()
    max_producers, producers = rng.choice([2, 45, 100]), rng.choice([2, 4, 30])
    single.producers, together.producers = (ProducerTable(max_producers) for _ in range(2))
    for first in range(0, 200, 40):
        run = []
        for at in range(first, first + 40):
            draft = replace(
                RECORD,
                producer_id=rng.randrange(producers),
                producer_epoch=at // 25,
                sequence=at,
                flags=TRANSACTIONAL * (rng.random() < 0.01),
            )
            run.append(draft.stamp(at + 1, 1, at, at))
            single.apply(run[-1])
        together.apply_records(run)
        assert together.snapshot() == single.snapshot()


@simulated
async def test_a_new_replica_appends_and_applies_without_a_call_for_each_batch():
    async with Brokers("ab") as cluster:
        await cluster.create("t")
        group = cluster.group("t")
        (first,) = cluster.metadata.partition("t", 0).replicas
        broker, added = cluster.nodes[first].broker, cluster.nodes["ab".replace(first, "")]
        producer_id, _ = await broker.allocate_producer()
        drafts = (replace(RECORD, producer_id=producer_id, sequence=at) for at in range(1000))
        await asyncio.gather(*(broker.produce("t", 0, draft) for draft in drafts))
        with counted_calls() as calls:
            await cluster.propose(assign_replicas={"group": group, "wanted": [first, added.name]})
            await asyncio.sleep(1.5)
        assert added.host.replicas[group].high_watermark.value == 1000
        old, new = (node.controller.partitions[group] for node in cluster.nodes.values())
        assert old.snapshot() == new.snapshot()
        for name in "Layout._make_place", "PartitionMachine.apply", "ProducerTable.applied":
            assert 0 < calls[name] < 50, name
