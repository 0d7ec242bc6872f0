"""An erasure keeps its progress when the leader changes. Real brokers, in virtual time."""

import asyncio
from dataclasses import replace
from itertools import cycle, islice

import pytest

from quorumlog.errors import Unavailable
from quorumlog.log.cleaning.key_map import KeyMap
from quorumlog.server.tiering import erasure
from quorumlog.server.tiering.erasure_checkpoint import Checkpoint, Origin
from server.tiering.test_erasure import LATE_UPLOAD_S, ROUND_S, SCAVENGE, Store
from server.tiering.test_reads import KEYS
from support.virtual_time import simulated

TERM_S = 4
"""Shorter than each step of the erasure in a ``SlowStore``."""
EVENTS = 150


class SlowStore(Store):
    def tiering(self, node):
        return replace(super().tiering(node), cache_bytes=1)

    async def with_deleted_stream(self):
        """Start the erasure of ``gone`` from all objects. Returns the offset of its tombstone."""
        await self.opened()
        await self.add(EVENTS, "gone", "kept")
        offset = await self.delete_stream("gone")
        await asyncio.sleep(3)
        get = self.bucket.get

        async def get_slowly(name, *part):
            await asyncio.sleep(0.05)
            return await get(name, *part)

        self.bucket.get = get_slowly
        await self.alter(**SCAVENGE)
        return offset

    @property
    def checkpoint_name(self):
        return f"cluster-1/{self.group('t')}/erasure"

    async def until(self, condition):
        async with asyncio.timeout(60):
            while not condition():
                await asyncio.sleep(0.01)

    async def check_is_erased(self, leader):
        assert self.with_events_of("gone") == []
        assert self.checkpoint_name not in self.bucket.objects
        records = await self.read(node=leader)
        assert sum(each.key == b"kept" for each in records) == 80 + EVENTS


@pytest.mark.long
@simulated
async def test_an_erasure_completes_although_no_term_is_long_enough_for_one_of_its_steps():
    async with SlowStore() as store:
        offset = await store.with_deleted_stream()
        for leader in islice(cycle("bca"), 30):
            await store.lead("t", leader)
            await asyncio.sleep(TERM_S)
            if store.catalog().erasure.complete_to > offset:
                break
        assert store.catalog().erasure.complete_to > offset
        await store.check_is_erased(leader)


@pytest.mark.slow
@simulated
async def test_a_new_leader_waits_only_for_the_rest_of_the_time_for_late_uploads():
    async with Store() as store:
        await store.opened(**SCAVENGE)
        name = store.with_events_of("gone")[0]
        offset = await store.delete_stream("gone")
        while store.catalog().erasure.next_offset <= offset:
            await asyncio.sleep(0.01)
        await asyncio.sleep(LATE_UPLOAD_S / 2)
        await store.lead("t", "b")
        await asyncio.sleep(LATE_UPLOAD_S / 2 - 1)
        assert store.status("b").complete_to <= offset
        store.bucket.objects[name] = b"event of gone "
        await asyncio.sleep(4)
        assert store.status("b").complete_to > offset
        assert store.with_events_of("gone") == []


@pytest.mark.slow
@pytest.mark.parametrize("fate", ["lost", "damaged", "outdated", "refused"])
@simulated
async def test_an_erasure_does_not_depend_on_its_checkpoint(fate):
    async with SlowStore() as store:
        offset = await store.with_deleted_stream()
        objects, name, put = store.bucket.objects, store.checkpoint_name, store.bucket.put
        await store.until(lambda: name in objects)
        first = objects[name]
        await store.until(lambda: store.catalog().generation.number > 1)

        async def put_others(other, data):
            if other == name:
                raise Unavailable("the request is denied")
            await put(other, data)

        store.bucket.put = put_others
        await asyncio.sleep(0.1)
        if fate == "lost":
            del objects[name]
        elif fate == "damaged":
            objects[name] = objects[name][:-1]
        elif fate == "outdated":
            objects[name] = first
        await store.lead("t", "b")
        await store.until(lambda: store.catalog().erasure.complete_to > offset)
        await store.check_is_erased("b")


@pytest.mark.slow
@simulated
async def test_the_checkpoint_of_an_earlier_round_does_not_hide_a_later_deletion():
    async with SlowStore() as store:
        offset = await store.with_deleted_stream()
        objects, name = store.bucket.objects, store.checkpoint_name
        await store.until(lambda: store.catalog().generation.number > 1)
        earlier = objects[name]
        await store.until(lambda: store.catalog().erasure.complete_to > offset)
        offset = await store.delete_stream("kept")
        await store.until(lambda: store.replica().state_machine.compaction.scavenged_to > offset)
        objects[name] = earlier
        await store.lead("t", "b")
        await store.until(lambda: store.catalog().erasure.next_offset > offset)
        await asyncio.sleep(ROUND_S)
        assert store.with_events_of("kept") == []


@pytest.mark.slow
@simulated
async def test_the_checkpoint_of_a_lost_catalog_is_not_taken_for_that_of_a_later_one(monkeypatch):
    monkeypatch.setattr(erasure, "_CHECKPOINT_PAUSE_FACTOR", 0)
    async with SlowStore() as store:
        offset = await store.with_deleted_stream()
        objects, name, put = store.bucket.objects, store.checkpoint_name, store.bucket.put
        await store.until(lambda: store.catalog().generation.number == 2)
        surviving = store.catalog()
        await store.until(lambda: name in objects)
        await store.until(
            lambda: Checkpoint.decode(objects[name], name, None).origin.catalog_generation == 3
        )

        async def put_others(other, data):
            if other == name:
                raise Unavailable("the request is denied")
            if store.catalog().generation.number == 2:
                await asyncio.sleep(1)  # so that the next generation has only one new object
            await put(other, data)

        store.bucket.put = put_others
        await store.lead("t", "b")
        for node in "abc":  # as after `cluster accept-loss` for the last command
            store.replica(node).state_machine.catalog = surviving
        await store.until(lambda: store.catalog().generation.number == 3)
        await store.lead("t", "c")
        await store.until(lambda: store.catalog().erasure.complete_to > offset)
        await store.check_is_erased("c")


@pytest.mark.slow
@simulated
async def test_a_long_erasure_copies_all_objects_of_an_earlier_cluster_before_it_lists_one():
    async with SlowStore() as store:
        offset = await store.with_deleted_stream()
        former, objects = store.move_to_former_folder(), store.bucket.objects
        await store.until(lambda: store.catalog().erasure.next_offset > offset)
        assert store.catalog().erasure.former_folders == (former,)
        for name in [each for each in objects if each.startswith(former)]:
            del objects[name]
        await store.until(lambda: store.catalog().erasure.complete_to > offset)
        await store.check_is_erased("a")


@pytest.mark.parametrize("unchecked", [None, range(0), range(3, 9)])
def test_a_checkpoint_keeps_every_deleted_key_and_is_encrypted(unchecked):
    written, offsets = KeyMap(1 << 20, 300), {b"%d" % at: at for at in range(300)}
    assert all(written.put(key, offset) for key, offset in offsets.items())
    checkpoint = Checkpoint(Origin(1, 2, 0, 4), 300, 50, unchecked, written.encode())
    encoded = checkpoint.encode(KEYS)
    assert checkpoint.deleted_keys[:16] not in encoded
    assert Checkpoint.decode(encoded, "erasure", KEYS) == checkpoint
    assert not KeyMap(1 << 20, 200).restore(checkpoint.deleted_keys)
    restored = KeyMap(1 << 20, 310)
    assert restored.restore(checkpoint.deleted_keys)
    assert {key: restored.newest(key) for key in offsets} == offsets
    assert (len(restored), restored.newest(b"other")) == (300, -1)


def test_a_checkpoint_is_void_after_its_round_and_after_a_loss_of_commands():
    origin = Origin(start_offset=10, start_index=20, log_generation=0, catalog_generation=3)
    assert origin.is_valid_in(origin._replace(catalog_generation=4))
    for change in (
        {"start_offset": 11},
        {"start_index": 21},
        {"log_generation": 5},
        {"catalog_generation": 2},
    ):
        assert not origin.is_valid_in(origin._replace(**change))
