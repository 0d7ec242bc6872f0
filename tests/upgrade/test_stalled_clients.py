"""A consumer, also of release 0.8, continues by itself after the node has closed its connection."""

import asyncio
import os
import signal
import sys

import pytest

from quorumlog import AsyncClient
from quorumlog.api.serving.grpc_caller import GrpcCaller
from support.group_members import send
from support.scrapes import node_in
from support.waiting import until
from upgrade.release import RELEASE_0_8, environment_of

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

COUNT = 30
CONSUME = f"""
import sys, quorumlog
with quorumlog.Client(sys.argv[1]) as client, client.consumer("t") as consumer:
    for _, record in zip(range({COUNT}), consumer):
        print(record.offset, flush=True)
"""


@pytest.mark.parametrize("commit", [RELEASE_0_8, None])
async def test_a_frozen_consumer_gets_each_record_once(tmp_path, commit, monkeypatch):
    def closer(caller, closer=GrpcCaller.closer):
        closers[caller.address()] = closer(caller)
        return closers[caller.address()]

    closers = {}
    async with node_in(tmp_path) as node, AsyncClient(node.address) as client:
        memory = node._broker.response_memory
        await client.create_topic("t")
        await send(client, "t", [b"first"])
        monkeypatch.setattr(GrpcCaller, "closer", closer)
        consumer = await asyncio.create_subprocess_exec(
            *(sys.executable, "-c", CONSUME, node.address),
            env=os.environ | environment_of(commit),
            stdout=asyncio.subprocess.PIPE,
        )
        try:
            assert await consumer.stdout.readline() == b"0\n"
            consumer.send_signal(signal.SIGSTOP)
            monkeypatch.undo()
            assert closers
            await send(client, "t", [bytes(1_000_000)] * (COUNT - 1))
            for close in closers.values():
                close()
            await until(lambda: memory.used_bytes == 0)
        finally:
            consumer.send_signal(signal.SIGCONT)
            output, _ = await consumer.communicate()
    assert [*map(int, output.split())] == [*range(1, COUNT)]
