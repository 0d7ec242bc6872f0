"""Clients of all releases read a topic with Kafka's transactions as one with holes."""

import asyncio
import os
import sys

import pytest

from quorumlog import AsyncClient
from quorumlog.log.format.transaction_end import Outcome
from quorumlog.testing import MemoryNode
from support.partition_transactions import Writer
from upgrade.release import RELEASES, environment_of

pytestmark = pytest.mark.slow

READ = """
import sys, quorumlog
with quorumlog.Client(sys.argv[1]) as client:
    with client.consumer("t", start="earliest", follow=False) as consumer:
        print(*[record.offset for record in consumer])
"""


async def test_consumers_and_queues_get_only_committed_records(monkeypatch):
    # No coordinator knows the open transaction, so the node would abort it after two sweeps.
    monkeypatch.setattr("quorumlog.api.services.SWEEP_S", 3600)
    async with asyncio.timeout(120), MemoryNode() as node, AsyncClient(node.address) as client:
        await client.create_topic("t")
        await client.fetch("t", 0)
        writer = Writer(node._node._broker, 1)
        for outcome in (Outcome.ABORT, Outcome.COMMIT, Outcome.ABORT):
            # An aborted batch alone fills a fetch of a queue.
            await writer.send(b"x" * 200_000 if outcome is Outcome.ABORT else b"x")
            await writer.end(outcome)
        await writer.send(b"open")
        for commit in RELEASES.values():
            process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-c", READ, node.address),
                env=os.environ | environment_of(commit),
                stdout=asyncio.subprocess.PIPE,
            )
            output, _ = await process.communicate()
            assert (process.returncode, output) == (0, b"1\n")
        async with (
            client.consumer("t", start="earliest") as consumer,
            client.queue("t", "q") as queue,
        ):
            records, jobs = aiter(consumer), aiter(queue)
            assert (await anext(records)).offset == 1
            job = await anext(jobs)
            await job.accept()
            await writer.end(Outcome.COMMIT)
            assert (await anext(records)).offset == 3
            assert (job.value, (await anext(jobs)).value) == (b"x", b"open")
