"""The calls of the Python client, with its default settings."""

from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from typing import Final

from bench.overload.cluster import JOBS, KEYS, READ, STORE, STREAMS, TABLE, VALUE, WRITTEN, Node
from bench.overload.load import Call, Kind
from bench.stores.commands import TYPE, event_data
from quorumlog import AsyncClient
from quorumlog.eventstore import NewEvent


async def _load(client: AsyncClient, _: AsyncExitStack) -> Call:
    store = client.event_store(STORE)
    return lambda number: store.load(f"order-{number % STREAMS}")


async def _command(client: AsyncClient, _: AsyncExitStack) -> Call:
    store = client.event_store(STORE)

    async def call(number: int) -> None:
        stream = f"new-{number}"
        loaded = await store.load(stream)
        await store.append(stream, NewEvent(event_data(), TYPE), expected=loaded.version)

    return call


async def _get(client: AsyncClient, _: AsyncExitStack) -> Call:
    table = client.table(TABLE)
    return lambda number: table.get(f"key-{number % KEYS}")


async def _put(client: AsyncClient, _: AsyncExitStack) -> Call:
    table = client.table(TABLE)
    return lambda number: table.put(f"key-{number % 10_000}", VALUE)


async def _lock(client: AsyncClient, _: AsyncExitStack) -> Call:
    table = client.table(TABLE)

    async def call(number: int) -> None:
        async with table.lock(f"lock-{number}"):
            pass

    return call


async def _send(client: AsyncClient, stack: AsyncExitStack) -> Call:
    producer = await stack.enter_async_context(client.producer(WRITTEN))
    return lambda _: producer.send(VALUE)


async def _fetch(client: AsyncClient, _: AsyncExitStack) -> Call:
    return lambda _: client.fetch(READ, 0, 0)


async def _job(client: AsyncClient, stack: AsyncExitStack) -> Call:
    queue = await stack.enter_async_context(client.queue(JOBS, group="workers"))

    async def call(_: int) -> None:
        job = await queue.get(timeout_s=30)
        if job is None:
            raise TimeoutError
        await job.accept()

    return call


async def _describe(client: AsyncClient, _: AsyncExitStack) -> Call:
    return lambda _: client.describe_topic(READ)


def _kind(
    name: str,
    prepare: Callable[[AsyncClient, AsyncExitStack], Awaitable[Call]],
    has_curve: bool = False,
) -> Kind:
    async def connect(stack: AsyncExitStack, nodes: list[Node], _: int) -> Call:
        client = await stack.enter_async_context(AsyncClient(*(node.grpc for node in nodes)))
        return await prepare(client, stack)

    return Kind("python", name, connect, has_curve)


KINDS: Final = (
    _kind("load", _load, has_curve=True),
    _kind("command", _command),
    _kind("get", _get),
    _kind("put", _put),
    _kind("lock", _lock),
    _kind("send", _send),
    _kind("fetch", _fetch),
    _kind("job", _job),
    _kind("describe", _describe),
)
