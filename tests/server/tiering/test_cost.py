"""Requests grow with bytes, not with partitions and time. Real brokers, in virtual time."""

import asyncio
from collections import Counter
from dataclasses import replace

import pytest

from quorumlog.log.config import LogConfig
from quorumlog.log.format.batch import Draft
from quorumlog.log.format.records import encode_body
from quorumlog.server.tiering import small_uploads
from quorumlog.server.tiering.small_uploads import BURST, SmallUploads
from quorumlog.types import RecordData
from server.tiering.test_reads import Tiered
from support.virtual_time import simulated

LOCAL_S = TURN_S = 10
"""Both are 20 intervals of retention, as ten minutes are by default."""


class Slow(Tiered):
    log = LogConfig()

    def tiering(self, node):
        return replace(super().tiering(node), object_bytes=16 << 20, page_objects=64)

    async def opened(self, partitions, **config):
        """Return a counter of the requests to the bucket, by method."""
        requests = Counter()

        def counted(name, method):
            def request(*arguments):
                requests[name] += 1
                return method(*arguments)

            return request

        replicas, local_ms = len(self.nodes), 1000 * LOCAL_S
        await self.create(
            "t", partitions, replicas, leader="a", local_retention_ms=local_ms, **config
        )
        for name in ("put", "get", "list", "delete"):
            setattr(self.bucket, name, counted(name, getattr(self.bucket, name)))
        return requests

    async def send(self, size_bytes, partition=0):
        draft = Draft.of(encode_body([RecordData(bytes(size_bytes))]), 1)
        await self.broker.produce("t", partition, draft)


@pytest.mark.slow
@pytest.mark.parametrize("partitions", [10, 40])
@simulated
async def test_the_work_for_slow_partitions_does_not_depend_on_their_number(
    partitions, monkeypatch
):
    monkeypatch.setattr(small_uploads, "BURST", 2)
    rounds, pause_s = 20, 3
    async with Slow("a") as cluster:
        requests = await cluster.opened(partitions)
        logs = [
            cluster.nodes["a"].host.replicas[cluster.group("t", n)].log for n in range(partitions)
        ]
        first_indexes, segments = sum(log.last_index for log in logs), set()
        for _ in range(rounds):
            for number in range(partitions):
                await cluster.send(100, number)
            await asyncio.sleep(pause_s)
            segments.update(each.path for log in logs for each in log.segments())
        turns = 2 + rounds * pause_s // TURN_S
        commands = sum(log.last_index for log in logs) - first_indexes - rounds * partitions
        assert turns / 2 <= len(cluster.objects()) == commands <= turns
        assert len(segments) - partitions <= turns
        # The first upload of a partition also registers it.
        assert requests["put"] <= 2 * turns
        # Before an upload, the node reads its announcement. It checks a partition's first object
        # with a list and a get.
        assert requests["get"] <= 2 * turns
        assert requests["list"] <= turns
        assert requests["delete"] == 0


@pytest.mark.long
@pytest.mark.parametrize("reason", ["bytes", "disk", "turn"])
@simulated
async def test_few_old_bytes_wait_for_more_or_for_a_full_disk_or_for_a_turn(reason):
    async with Slow() as cluster:
        await cluster.opened(1)
        turns = cluster.nodes["a"].controller._uploads._small_uploads
        turns._turns = -10
        await cluster.send(100)
        await asyncio.sleep(LOCAL_S + 2)
        assert cluster.objects() == []
        assert [len(cluster.replica(node).log.segments()) for node in "abc"] == [1, 1, 1]
        if reason == "bytes":
            for _ in range(2):
                await cluster.send(600_000)
            await asyncio.sleep(LOCAL_S)
        elif reason == "disk":
            cluster.nodes["a"].host.space.reserve.is_low = True
        else:
            turns._turns = 1
        await asyncio.sleep(4)
        assert len(cluster.objects()) == 1
        for node in "abc":
            log = cluster.replica(node).log
            assert log.start_offset == log.active_base_offset == cluster.end("t")


def test_the_partition_that_has_waited_longest_gets_the_next_turn():
    uploads, groups = SmallUploads(30, 0), range(BURST + 2)
    assert uploads.take_turns(groups, 0) == list(range(BURST))
    assert uploads.take_turns(groups, 599) == []
    assert uploads.take_turns(groups, 601) == [BURST]
    assert uploads.take_turns(groups, 1801) == [BURST + 1, 0]
    assert len(uploads.take_turns(groups, 10**9)) == BURST
