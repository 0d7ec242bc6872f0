"""DescribeLogDirs, on real brokers in virtual time."""

import asyncio

from quorumlog._base.ports import Space
from quorumlog.server.kafka.wire.codes import Code
from support.brokers import Brokers
from support.kafka_wire import batch_of, session_of
from support.virtual_time import simulated


def sizes_in(response):
    [directory] = response.results
    return {
        (topic.name, partition.partition_index): partition.partition_size
        for topic in directory.topics
        for partition in topic.partitions
    }


@simulated
async def test_a_node_lists_its_own_replicas_of_topics_with_their_sizes():
    async with Brokers() as brokers, session_of(brokers) as wire:
        await brokers.create("everywhere", 2, 3, leader="a")
        await brokers.create("spread", 3)
        await brokers.create("table", 1, 3, table=True, cleanup="compact")
        await wire.produce("everywhere", batch_of(bytes(10_000)), partition=1)
        await asyncio.sleep(1)
        partitions = brokers.metadata.topic("spread").partitions
        [own] = (each.partition for each in partitions if each.replicas == ("a",))

        sizes = sizes_in(await wire.log_dirs())
        assert sizes.keys() == {("everywhere", 0), ("everywhere", 1), ("spread", own)}
        assert 10_000 < sizes["everywhere", 1] - sizes["everywhere", 0] < 11_000
        async with session_of(brokers, "c") as follower:
            assert sizes_in(await follower.log_dirs())["everywhere", 1] == sizes["everywhere", 1]

        asked = {"everywhere": (1, 1, 7), "spread": (), "table": (0,), "missing": (0,)}
        assert sizes_in(await wire.log_dirs(asked, version=1)).keys() == {("everywhere", 1)}
        assert sizes_in(await wire.log_dirs({})) == {}


@simulated
async def test_the_directory_has_the_space_of_its_disk_or_its_error(monkeypatch):
    def fail():
        raise OSError("the disk is gone")

    async with Brokers("a") as brokers, session_of(brokers) as wire:
        host = brokers.nodes["a"].host
        monkeypatch.setattr(host, "disk_space", lambda: Space(1 << 40, 1 << 35))
        [directory] = (await wire.log_dirs()).results
        assert (directory.total_bytes, directory.usable_bytes) == (1 << 40, 1 << 35)
        monkeypatch.setattr(host, "disk_space", fail)
        [directory] = (await wire.log_dirs()).results
        assert (directory.error_code, directory.total_bytes) == (Code.KAFKA_STORAGE_ERROR, -1)
        monkeypatch.undo()
