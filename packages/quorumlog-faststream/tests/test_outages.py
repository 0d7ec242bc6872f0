"""Subscribers continue where they were after ten minutes without a cluster, in virtual time."""

import asyncio

import pytest

from quorumlog_faststream import QuorumlogBroker
from support.long_outage import in_long_run, outage


@pytest.mark.parametrize("options", [{}, {"start": "earliest"}, {"group": "g"}, {"queue": "q"}])
def test_a_subscriber_neither_skips_nor_repeats_records(options, monkeypatch) -> None:
    if not options:  # a new consumer would then begin after the second record
        monkeypatch.setattr("quorumlog_faststream.subscriber._REOPEN_S", 500)

    async def test(cluster, client) -> None:
        monkeypatch.setattr("quorumlog_faststream.broker.connect_async", lambda *_, **__: client)
        broker, seen = QuorumlogBroker(logger=None), []

        @broker.subscriber("t", **options)
        async def handle(body: str) -> None:
            seen.append(body)

        async with broker:
            await broker.start()
            await broker.publish("before", "t")
            await asyncio.sleep(10)
            async with outage(cluster):
                await asyncio.sleep(590)
                publishing = asyncio.create_task(broker.publish("after", "t"))
            await publishing
            await asyncio.sleep(30)
        assert seen == ["before", "after"]

    in_long_run(test)
