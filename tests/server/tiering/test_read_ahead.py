"""Replays of many objects from a slow bucket: the reader alone, in virtual time."""

import asyncio
from contextlib import aclosing
from random import Random

import pytest

from quorumlog.errors import OffsetOutOfRange, StorageError
from quorumlog.log.format.batch import Draft, Kind, iterate_batches, join_batches
from quorumlog.log.format.records import encode_body
from quorumlog.log.segments.key_ring import KeyRing
from quorumlog.server.partition.bucket.catalog import Catalog
from quorumlog.server.partition.bucket.objects import encode_object, encode_page
from quorumlog.server.partition.bucket.reader import BucketReader
from quorumlog.server.partition.bucket.storage import ObjectStorage, TieringConfig
from quorumlog.types import RecordData
from support.virtual_time import simulated

LATENCY_S = 0.03
BLOCK_BYTES = 1024
KEYS = KeyRing.generate("k", Random(1).randbytes)


class Stored:
    """A bucket in which each request takes the same time."""

    def __init__(self, **config):
        self.objects, self.requests, self.is_stuck = {}, 0, False
        self.config = TieringConfig(self, **{"block_bytes": BLOCK_BYTES} | config)
        self.reader = BucketReader(ObjectStorage(self.config), lambda: "cluster")

    async def get(self, name, position, size_bytes):
        self.requests += 1
        await asyncio.sleep(1000 if self.is_stuck else LATENCY_S)
        if name not in self.objects:
            raise FileNotFoundError(name)
        return self.objects[name][position:][:size_bytes]

    async def aclose(self):
        await self.reader.close()

    def partition(self, counts, group=1, dropped=None):
        """Store an object for each count of one-record batches, and a command after each seventh
        batch. Return the catalog, the names of the objects, and the batches with records."""
        catalog, names, records, index = Catalog.before_first(0, 64), [], [], 1
        command = Draft.of(b"command", kind=Kind.COMMAND)
        record = Draft.of(encode_body([RecordData(bytes(200))]), 1)
        for number, count in enumerate(counts):
            batches = [] if count else [command.stamp(index, 1, len(records), 0)]
            for _ in range(count):
                records.append(record.stamp(index + len(batches), 1, len(records), 0))
                batches.append(records[-1])
                if len(records) % 7 == 0:
                    batches.append(command.stamp(index + len(batches), 1, len(records), 0))
            index += len(batches)
            if number == dropped:
                continue
            data, extent = encode_object(batches, self.config.keys, self.config.block_bytes)
            if len(catalog.recent) == catalog.page_objects:
                page = encode_page(catalog.recent, self.config.keys)
                self.objects[catalog.page_name(catalog.recent_page)] = page
            catalog = catalog.with_object(f"cluster/{group}", extent)
            names.append(catalog.object_name(catalog.next_number - 1, extent))
            self.objects[names[-1]] = data
        return catalog, names, records

    async def replay(self, catalog, offset=0, end=None, max_bytes=1 << 20):
        """Return the data of each fetch, and the offset after the last one."""
        fetched = []
        while offset < (end or catalog.recent[-1].next_offset):
            data, offset = await self.reader.fetch(catalog, offset, max_bytes)
            fetched.append(data)
            assert self.reader.cache.size_bytes <= self.config.cache_bytes
        return fetched, offset


def now_s():
    return asyncio.get_running_loop().time()


@pytest.mark.parametrize("seed", range(8))
@simulated
async def test_a_replay_returns_each_batch_once_within_the_limit_of_a_fetch(seed):
    rng = Random(seed)
    config = {"keys": rng.choice([None, KEYS]), "cache_bytes": rng.choice([30_000, 1 << 20])}
    async with aclosing(Stored(**config)) as stored:
        catalog, _, records = stored.partition([rng.choice([0, 1, 2, 9, 70]) for _ in range(70)])
        for max_bytes in 1000, 5000, 1 << 20:
            start = rng.randrange(len(records) // 2)
            fetched, _ = await stored.replay(catalog, start, max_bytes=max_bytes)
            assert b"".join(fetched) == join_batches(records[start:])
            assert max(map(len, fetched)) <= max_bytes


@simulated
async def test_small_objects_take_one_request_each_and_many_share_a_round_trip():
    async with aclosing(Stored()) as stored:
        catalog, names, _ = stored.partition([2] * 400)
        began_s = now_s()
        fetched, _ = await stored.replay(catalog)
        assert (now_s() - began_s) / LATENCY_S < len(names) / 7
        assert len(fetched) < len(names) / 7
        assert stored.requests < len(names) + 12


@simulated
async def test_a_single_read_downloads_one_object():
    async with aclosing(Stored()) as stored:
        catalog, _, _ = stored.partition([2] * 20)
        await stored.reader.fetch(catalog, 10, 1 << 20)
        await asyncio.sleep(1)
        assert stored.requests == 1


@simulated
async def test_a_fetch_that_has_records_does_not_wait_for_the_next_object():
    async with aclosing(Stored()) as stored:
        catalog, _, _ = stored.partition([2] * 60)
        _, offset = await stored.replay(catalog, end=20)
        await asyncio.sleep(1)
        stored.is_stuck, began_s = True, now_s()
        _, stop = await stored.reader.fetch(catalog, offset, 1 << 20)
        assert offset + 2 < stop < 120
        assert now_s() == began_s


@pytest.mark.parametrize(
    ("harm", "error", "readable"),
    [
        ("missing", FileNotFoundError, 120),
        ("head", StorageError, 120),
        ("last block", StorageError, 123),
        ("dropped", OffsetOutOfRange, 120),
    ],
)
@simulated
async def test_a_replay_gets_all_records_before_a_lost_object_and_then_the_error(
    harm, error, readable
):
    async with aclosing(Stored()) as stored:
        catalog, names, records = stored.partition(
            [6] * 30, dropped=20 if harm == "dropped" else -1
        )
        intact = stored.objects.pop(names[20])
        if harm != "missing":
            damaged = {"head": b"x" + intact[1:], "last block": intact[:-1] + b"x"}
            stored.objects[names[20]] = damaged.get(harm, intact)
        max_bytes = BLOCK_BYTES if harm == "last block" else 1 << 20
        fetched, offset = await stored.replay(catalog, end=readable, max_bytes=max_bytes)
        assert list(iterate_batches(b"".join(fetched))) == records[:readable]
        with pytest.raises(error):
            await stored.reader.fetch(catalog, offset, max_bytes)
        if harm != "dropped":
            stored.objects[names[20]] = intact
            assert (await stored.replay(catalog, offset))[1] == len(records)


@simulated
async def test_a_read_does_not_queue_behind_what_replays_read_ahead():
    async with aclosing(Stored()) as stored:
        other, *catalogs = (stored.partition([1] * 60, group)[0] for group in range(9))
        await asyncio.gather(*(stored.replay(each, end=25) for each in catalogs))
        began_s = now_s()
        await stored.reader.fetch(other, 0, 1)
        assert now_s() - began_s < 2.1 * LATENCY_S
