"""The node in memory."""

import asyncio
import os
import threading

import pytest

from quorumlog import Client, Closed, ConfigError, RecordTooLarge, WrongContext
from quorumlog.testing import MemoryNode, memory_client


def own_threads():
    return {each for each in threading.enumerate() if each.name.startswith("quorumlog")}


async def test_a_memory_client_has_topics_keys_and_tables_and_leaves_nothing(tmp_path) -> None:
    threads, tasks = own_threads(), asyncio.all_tasks()
    async with memory_client(data_dir=tmp_path / "data", max_record_bytes=1024) as client:
        await client.create_topic("t", config={"key_index": True})
        await client.append_keyed("t", [(b"k", b"first")])
        await client.table("settings").transaction().append("t", b"second", key=b"k").commit()
        assert (await client.newest("t", b"k")).value == b"second"
        with pytest.raises(RecordTooLarge):
            await client.append_keyed("t", [(b"k", bytes(2000))])
        assert os.listdir(tmp_path) == []
    assert own_threads() <= threads
    assert asyncio.all_tasks() == tasks


def test_nodes_in_threads_are_independent() -> None:
    threads = own_threads()
    with memory_client() as client, MemoryNode() as node, Client(node.address) as other:
        client.create_topic("t")
        assert "t" not in [topic.name for topic in other.list_topics()]
        with pytest.raises(WrongContext), node:
            pass
    assert own_threads() <= threads
    with pytest.raises(Closed):
        _ = node.address


@pytest.mark.parametrize("settings", [{"max_record_bytes": 1}, {"max_record_size": 2000}])
def test_wrong_settings_are_refused(settings) -> None:
    with pytest.raises(ConfigError, match="max_record"):
        memory_client(**settings)
