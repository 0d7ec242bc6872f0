"""The event loop of a node with a network makes no call that can hang with the disk."""

import asyncio
import threading

import pytest

from quorumlog import AsyncClient, Node, NodeConfig
from quorumlog._base.runtime.system import SystemDisk, SystemFile
from quorumlog.log.writing import presence
from quorumlog.replication.flush_place import FlushPlace


@pytest.mark.parametrize("partitions", [1, 4], ids=["direct", "journal"])
@pytest.mark.parametrize(
    ("owner", "call"), [(SystemFile, "write_at"), (SystemFile, "sync"), (SystemDisk, "identity_of")]
)
async def test_a_node_responds_while_its_fast_disk_hangs(
    tmp_path, monkeypatch, partitions, owner, call
):
    loop, original = asyncio.get_running_loop(), getattr(owner, call)
    hangs, works, callers = asyncio.Event(), threading.Event(), set()

    def hanging(*arguments):
        callers.add(threading.current_thread())
        loop.call_soon_threadsafe(hangs.set)
        if threading.current_thread() is not threading.main_thread():
            works.wait()
        return original(*arguments)

    monkeypatch.setattr(FlushPlace, "allows_loop", lambda *_: True)
    monkeypatch.setattr(presence, "CHECK_INTERVAL_S", 0.0)
    addresses = {"listen": "127.0.0.1:0", "gossip": "127.0.0.1:0"}
    config = NodeConfig(data_dir=tmp_path, disk_reserve_bytes=0, **addresses)
    async with Node(config) as node, AsyncClient(node.address) as client:
        await client.create_topic("t", partitions)
        producer = client.producer("t")

        def send():
            return asyncio.gather(*(producer.send(b"x", partition=n) for n in range(partitions)))

        for _ in range(3):
            await send()
        with monkeypatch.context() as patches:
            patches.setattr(owner, call, hanging)
            sending = send()
            try:
                await hangs.wait()
                assert await client.list_topics()
                assert not sending.done()
            finally:
                works.set()
            await sending
    assert threading.main_thread() not in callers
