"""Measures the file descriptors and threads that each kind of partition takes on real nodes.

The nodes behave as near their limit: they keep no files open for later reads.
"""

import os
import re
import shutil
import threading
from collections import Counter
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from datetime import date
from pathlib import Path
from typing import Any

import pytest

from quorumlog import AsyncClient, RecordData
from quorumlog._base.runtime.system import SystemDisk
from quorumlog.log.segments.key_ring import write_new_key
from quorumlog.server.admin.cluster import eligible_nodes
from quorumlog.server.control.key_indexes import KEY_INDEXES
from quorumlog.server.metadata.capacity import DESCRIPTORS_PER_KEY_INDEX, descriptors_of
from quorumlog.server.node.config import NodeConfig
from quorumlog.server.node.node import Node
from quorumlog.types import RaftGroupId
from support.waiting import until

pytestmark = pytest.mark.skipif(not Path("/proc/self/fd").is_dir(), reason="needs /proc")

SMALL = {"segment_bytes": 1 << 16}
COMPACTED = {"cleanup": "compact", "min_compaction_lag_ms": 0, "max_compaction_lag_ms": 0}
TOPICS: dict[str, dict[str, Any]] = {
    "plain": SMALL,
    "keyed": SMALL | {"key_index": True},
    "compacted": SMALL | COMPACTED,
    "keyed-compacted": SMALL | COMPACTED | {"key_index": True},
}
RECORDS = 24

AT_WORK = 6
"""What a partition may take in addition while it is written, read, compacted or copied."""

_OF_A_PARTITION = re.compile(rf"(.*)/(?:groups|{KEY_INDEXES})/(\d+)\b.*")


def at_rest(config) -> int:
    """A small key index is one run, so it takes only one of the descriptors that it may."""
    return descriptors_of(config) - config.key_index * (DESCRIPTORS_PER_KEY_INDEX - 1)


def open_files() -> Counter[tuple[str, int]]:
    """The descriptors of this process by data directory and group."""
    counts: Counter[tuple[str, int]] = Counter()
    for link in Path("/proc/self/fd").iterdir():
        with suppress(OSError):
            if found := _OF_A_PARTITION.fullmatch(str(link.readlink())):
                counts[found[1], int(found[2])] += 1
    return counts


@pytest.fixture
def peaks(monkeypatch: pytest.MonkeyPatch) -> Counter[tuple[str, int]]:
    """The highest :func:`open_files` after a file was opened."""
    found: Counter[tuple[str, int]] = Counter()
    lock, original = threading.Lock(), os.open

    def measuring(path: Any, *arguments: Any, **options: Any) -> int:
        with lock:
            descriptor = original(path, *arguments, **options)
            if _OF_A_PARTITION.fullmatch(str(path)):
                found.__ior__(open_files())
        return descriptor

    monkeypatch.setattr(os, "open", measuring)
    monkeypatch.setattr(SystemDisk, "has_spare_handles", lambda disk: False)
    return found


async def use_every_kind(client: AsyncClient) -> None:
    for name, config in TOPICS.items():
        await client.create_topic(name, config=config)
        for number in range(RECORDS):
            record = RecordData(os.urandom(30_000), key=b"%d" % (number % 3))
            await client.append_at(name, 0, number, [record])
    await client.table("table").put("key", b"value")
    async with client.consumer("plain", group="group", auto_commit_s=None) as consumer:
        await consumer.commit(await anext(consumer))
    async with client.queue("plain", "queue") as queue:
        await (await queue.get()).accept()


async def count_records(client: AsyncClient, topic: str) -> int:
    async with client.consumer(topic, follow=False) as consumer:
        return len([record async for record in consumer])


@pytest.mark.slow
@pytest.mark.parametrize("is_encrypted", [False, True], ids=["clear", "encrypted"])
async def test_partitions_take_the_descriptors_that_a_node_counts(
    tmp_path: Path, peaks: Counter[tuple[str, int]], is_encrypted: bool
) -> None:
    settings: dict[str, Any] = {"listen": "127.0.0.1:0", "gossip": "127.0.0.1:0"}
    if is_encrypted:
        write_new_key(tmp_path / "keys", None, date(2026, 1, 1))
        settings["keys"] = str(tmp_path / "keys")
    async with AsyncExitStack() as stack:

        async def start(name: str, **more: Any) -> Node:
            data_dir = str(tmp_path / name)
            node = Node(
                NodeConfig(data_dir=data_dir, retention_interval_ms=100, **settings, **more)
            )
            await node.start()
            stack.push_async_callback(node.close)
            await node.wait_ready(60)
            return node

        first = await start("first")
        metadata = first._controller.metadata
        client = await stack.enter_async_context(AsyncClient(first.address))

        async def until_as_counted(node: Node, count_of: Callable[[Any], int]) -> None:
            counted = {each.name: count_of(each.config) for each in metadata.topics()}

            def is_as_counted() -> bool:
                found = open_files()
                return counted == {
                    each.name: found[node.config.data_dir, each.partitions[0].group]
                    for each in metadata.topics()
                }

            await until(is_as_counted)

        await use_every_kind(client)
        assert len(metadata.topics()) == len(TOPICS) + 4
        assert await count_records(client, "plain") == RECORDS
        assert len([each async for each in client.read_key("keyed", b"0")]) == RECORDS // 3
        for name in ("compacted", "keyed-compacted"):
            await until(lambda name=name: is_compacted(client, name))
        await until_as_counted(first, at_rest)

        joining = {"join": (first.gossip_address,), "bootstrap_expect": 0}
        second = await start("second", **joining)
        # The first node may hear of it by gossip only after it is ready.
        await until(lambda: len(eligible_nodes(first._broker, first._broker.alive_nodes(), 2)) == 2)
        for topic in metadata.topics():
            await client.alter_topic(topic.name, replicas=2)
        await until(
            lambda: all(len(each.partitions[0].replicas) == 2 for each in metadata.topics())
        )
        await until_as_counted(second, at_rest)

        await second.close()
        shutil.rmtree(tmp_path / "second" / KEY_INDEXES)
        second = await start("second", **joining)
        indexes = second._controller.key_indexes
        await until(lambda: sum(each.covered_index >= RECORDS for each in indexes.values()) == 2)
        await until_as_counted(second, at_rest)

        for (_, group), peak in peaks.items():
            if group:
                topic = metadata.topic_of(RaftGroupId(group))
                print(topic.name, peak)
                assert peak <= descriptors_of(topic.config) + AT_WORK, topic.name


async def is_compacted(client: AsyncClient, topic: str) -> bool:
    return await count_records(client, topic) == 3


@pytest.mark.long
async def test_partitions_have_no_threads_of_their_own(tmp_path: Path) -> None:
    config = NodeConfig(data_dir=str(tmp_path), listen="127.0.0.1:0", gossip="127.0.0.1:0")
    async with Node(config) as node, AsyncClient(node.address) as client:
        before = threading.active_count()
        await client.create_topic("keyed", partitions=30, config={"key_index": True})
        await until(lambda: len(node._controller.key_indexes) == 30)
        assert threading.active_count() - before < 20
