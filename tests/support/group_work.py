"""Runs of `work` in the group ``g``, for tests in virtual time."""

import asyncio
from contextlib import asynccontextmanager

from quorumlog import Reject, RetryLater


async def reject(record):
    raise Reject("no")


def failing_at(*offsets, error=Reject):
    async def handle(record):
        if record.offset in offsets:
            raise error("no")

    return handle


def waiting_at(*offsets, delay_s=3600):
    return failing_at(*offsets, error=lambda reason: RetryLater(reason, delay_s))


async def run(client, handler=None, topics="in", group="g", dead="dead", **options):
    """Work to the end, and return the records that the handler has got."""
    got = []

    async def handle(record):
        got.append(record)
        if handler is not None:
            await handler(record)

    async with client.consumer(topics, group=group, follow=False) as consumer:
        await consumer.work(handle, dead_letter_topic=dead, **options)
    return got


@asynccontextmanager
async def working(client, handler, dead="dead", **options):
    async with client.consumer("in", group="g", auto_commit_s=0.2) as consumer:
        task = asyncio.create_task(consumer.work(handler, dead_letter_topic=dead, **options))
        try:
            yield consumer
        finally:
            consumer.stop()
            await task


async def figures(client, group="g"):
    info = await client.group(group).describe()
    return info.dead_letters, info.lag


async def listed(client):
    """The offsets of the dead letters of ``in``, which `describe` must count too."""
    offsets = [each.record.offset async for each in client.group("g").dead_letters("in")]
    assert (await figures(client))[0] == {"in": len(offsets)}
    return offsets


def places(records):
    return sorted((each.partition, each.offset) for each in records)


def offsets_of(records):
    return [each.offset for each in records]
