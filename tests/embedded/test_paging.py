"""Long reads go by pages, and return what single batches do."""

from contextlib import closing
from dataclasses import replace
from random import Random

import pytest

import quorumlog
from quorumlog.embedded import EmbeddedLog, reading
from quorumlog.embedded.background import Stop
from quorumlog.embedded.following import LogFollower
from quorumlog.embedded.record_reader import Chunks, Place
from quorumlog.errors import Corrupt, OffsetOutOfRange
from quorumlog.log.config import LogConfig
from quorumlog.log.following.follower import FollowedLog
from quorumlog.log.format.transaction_end import Outcome
from quorumlog.log.segments.key_ring import KeyRing
from quorumlog.log.segments.segment import DATA_START
from sim.disk import SimDisk
from sim.storage.batches import DIRECTORY, FixedClock
from support.call_counts import counted_calls
from support.transactional_logs import ReplicaFiles
from support.versioned_batches import mixed_batches, records_of_each, single_batches, with_times

IN_FILES = LogConfig(tail_cache_bytes=0)


def written(batches, config):
    disk = SimDisk(Random(0))
    log = EmbeddedLog(disk, DIRECTORY, config, FixedClock())
    log._log.append(batches)
    log._log.flush()
    log.append(b"last")
    return disk, log


def follower_of(disk, keys=None):
    return LogFollower(FollowedLog(disk, DIRECTORY, FixedClock(), keys), 0.05, Stop())


def versioned(log, start, end):
    """The records as an event store reads them. It needs no key index for that."""
    chunks, place = Chunks(log._log, None, log.end_offset), Place(start)
    while place.offset < end:
        records, place = chunks.read(place, end)
        yield from records


@pytest.mark.parametrize("seed", range(12))
def test_any_range_of_mixed_batches_is_read_from_files_and_memory(seed, monkeypatch):
    monkeypatch.setattr(reading, "_SHORT_READ_BYTES", 0 if seed % 4 else 5000)
    rng = Random(seed)
    keys = KeyRing.generate("k", rng.randbytes) if seed % 3 == 0 else None
    config = LogConfig(segment_bytes=4096, tail_cache_bytes=rng.choice([0, 3000]), keys=keys)
    batches = mixed_batches(rng, 60)
    disk, log = written(batches, config)
    with log, follower_of(disk, keys) as follower:
        for start, end in ((0, log.end_offset - 1), sorted(rng.sample(range(log.end_offset), 2))):
            wanted = [each for each in records_of_each(batches) if start <= each.offset < end]
            for source in (log, follower):
                records = list(source.read(start, end=end))
                assert with_times(records, 5) == with_times(wanted, 5)
                assert all(type(each.headers) is not dict for each in records)
            found = [each for each in versioned(log, start, end) if each.offset < end]
            assert with_times(found) == with_times(wanted)


@pytest.mark.parametrize("at", [20, 100], ids=["header", "body"])
def test_damage_is_reported_with_its_position_after_the_records_of_earlier_reads(at):
    batches = single_batches(120)
    disk, log = written(batches, IN_FILES)
    path, position = f"{DIRECTORY}/{1:020d}.log", DATA_START + 100 * batches[0].size_bytes
    with log, follower_of(disk) as follower:
        disk.flip_bit(path, position + at, 1)
        for records in (log.read(), follower.read(), versioned(log, 0, 120)):
            offsets = []
            with pytest.raises(Corrupt) as caught:
                offsets.extend(record.offset for record in records)
            assert (caught.value.file, caught.value.position) == (path, position)
            assert offsets == list(range(len(offsets)))
            assert 30 < len(offsets) <= 100


def test_a_reader_finishes_a_segment_that_is_deleted():
    _, log = written([], replace(IN_FILES, segment_bytes=32 * 1024))
    with log:
        for _ in range(30):
            log.append_batch([bytes(1000)] * 3)
        end_of_segment = log._log.segments()[0].next_offset
        records = log.read()
        offsets = [next(records).offset]
        log.delete_before(log.end_offset)
        with pytest.raises(OffsetOutOfRange):
            offsets.extend(record.offset for record in records)
        assert offsets == list(range(end_of_segment))


def test_transactions_between_pages_stay_hidden(tmp_path):
    files, plain = ReplicaFiles(tmp_path / "replica"), [bytes(500)] * 12
    with closing(files.log):
        for producer, outcome in ((1, Outcome.ABORT), (2, Outcome.COMMIT), (3, None)):
            for value in plain:
                files.send(value)
            files.send(b"%d" % producer, producer)
            if outcome is not None:
                files.end(producer, outcome)
        files.send(b"later")
        quorumlog.backup(files.path, tmp_path / "copy")
    stable = [*plain, *plain, b"2", *plain]
    for path in (files.path, tmp_path / "copy"):
        with quorumlog.follow(path) as follower:
            assert [each.value for each in follower.read()] == stable
    with quorumlog.open(tmp_path / "copy") as log:
        for records in (log.read(), versioned(log, 0, log.end_offset)):
            assert [each.value for each in records] == [*stable, b"later"]


@pytest.mark.parametrize("config", [IN_FILES, LogConfig()], ids=["files", "memory"])
def test_a_batch_of_one_record_costs_no_call(config, monkeypatch):
    monkeypatch.setattr(reading, "_SHORT_READ_BYTES", 0)
    disk, log = written(single_batches(2000), config)
    with log, follower_of(disk) as follower:
        for source in (log, follower):
            next(source.read())  # imports
            with counted_calls() as calls:
                assert len(list(source.read())) == 2001
            # The generators of a read are resumed for each record.
            assert sum(count for count in calls.values() if count < 2000) < 1500
            assert calls["decode_records"] + calls["header_of"] < 20
