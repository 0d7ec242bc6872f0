"""A JetStream server, and its neighbours. The topic of a neighbour is one stream."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

from bench.figures import Scale
from bench.mixed.neighbour import (
    HISTORY,
    IMPORT_RECORDS,
    IMPORTED,
    SERVICE,
    Neighbour,
    Progress,
    Site,
    Topic,
)
from bench.peers import jetstream
from bench.servers import Servers, free_port

_PULL: Final = 5_000


@contextlib.asynccontextmanager
async def run(directory: Path, scale: Scale, launcher: Sequence[str]) -> AsyncIterator[Site]:
    address = f"127.0.0.1:{free_port()}"
    with Servers(directory) as servers:
        jetstream.start_server(servers, directory / "server", {"listen": address}, synced=True)
        site = Site(directory, scale, [address])
        for partition in range(SERVICE.partitions):
            await _create(Topic(jetstream.stream_of(SERVICE.name, partition), 1), site)
        yield site


async def _create(topic: Topic, site: Site, **options: str) -> None:
    async with await jetstream.connect(site.addresses) as connection:
        await connection.jetstream().add_stream(
            name=topic.name, subjects=[topic.name], allow_batched=True, **options
        )
        if topic.records:
            await jetstream.publish_fast(
                connection, topic.name, topic.value, site.records_in(topic)
            )


def _connected(
    work: Callable[[Any, Site, Progress], Awaitable[None]], site: Site, progress: Progress
) -> None:
    import uvloop

    async def main() -> None:
        await work(await jetstream.connect(site.addresses), site, progress)

    uvloop.run(main())


async def _replay(connection: Any, site: Site, progress: Progress) -> None:
    for _ in progress.passes():
        await _read_history(connection, site.records_in(HISTORY), progress)


async def _read_history(connection: Any, records: int, progress: Progress) -> None:
    """With a plain subscription and two pulls in flight: ``fetch`` of nats-py costs more."""
    streams, inbox, finished = connection.jetstream(), connection.new_inbox(), asyncio.Event()
    consumer = await streams.add_consumer(HISTORY.name, ack_policy="none", mem_storage=True)
    pull = f"$JS.API.CONSUMER.MSG.NEXT.{HISTORY.name}.{consumer.name}"
    seen = 0

    async def receive(message: Any) -> None:
        nonlocal seen
        if not message.data:
            return  # A status of the server.
        seen += 1
        progress.add(1)
        if seen == records:
            finished.set()
        elif seen % _PULL == 0:
            await connection.publish(pull, b"%d" % _PULL, inbox)

    subscription = await connection.subscribe(inbox, cb=receive)
    await connection.publish(pull, b"%d" % (2 * _PULL), inbox)
    await finished.wait()
    await subscription.unsubscribe()
    await streams.delete_consumer(HISTORY.name, consumer.name)


async def _import(connection: Any, site: Site, progress: Progress) -> None:
    progress.wait_for_start()
    while True:
        await jetstream.publish_fast(
            connection, IMPORTED.name, IMPORTED.value, IMPORT_RECORDS, progress.add
        )


# The history is only read, so it is stored without a sync for each record.
REPLAY: Final = Neighbour(
    partial(_create, HISTORY, persist_mode="async"), partial(_connected, _replay)
)
IMPORT: Final = Neighbour(partial(_create, IMPORTED), partial(_connected, _import))
