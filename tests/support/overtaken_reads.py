"""Changes a stream between any two page reads of a call, and checks what the call returns.

The coroutines take stores of both kinds. For a synchronous one, run them with ``finish``.
"""

from collections.abc import AsyncIterator
from contextlib import contextmanager
from inspect import isawaitable, iscoroutinefunction
from itertools import count
from uuid import uuid4

from quorumlog import ABSENT, OffsetOutOfRange
from quorumlog.eventstore import NewEvent
from quorumlog.eventstore.aggregates.calls import finish

EVENTS = 7
PAGE = 2


async def done(result):
    return await result if isawaitable(result) else result


async def add(store, stream, number=1):
    await done(store.append(stream, *(NewEvent(0, "counted") for _ in range(number))))


def truncation(before_version):
    return lambda store, stream: done(store.truncate(stream, before_version))


def deletion(store, stream):
    return done(store.delete(stream))


CHANGES = {
    "truncate far": [truncation(EVENTS - 1)],
    "truncate behind the reader, and append": [truncation(1), add],
    "delete": [deletion],
    "delete, and begin again": [deletion, add],
}


def noted(versions, event):
    versions.append(event.version)


async def _load(store, stream):
    loaded = await done(store.load(stream))
    return [event.version for event in loaded], loaded.version


async def _state(store, stream):
    aggregate = await done(store.aggregates(list, noted, allow_truncated=True).load(stream))
    return aggregate.state, aggregate.version


async def _state_with_snapshot(store, stream):
    store._cache.drop(stream.encode())
    lists = store.aggregates(list, noted, version=1, snapshot_every=2, allow_truncated=True)
    aggregate = await done(lists.load(stream))
    return aggregate.state, aggregate.version


async def _read(store, stream):
    """None: it has said that it was overtaken."""
    events = store.read(stream)
    try:
        if isinstance(events, AsyncIterator):
            versions = [event.version async for event in events]
        else:
            versions = [event.version for event in events]
    except OffsetOutOfRange as error:
        if f"stream {stream!r} were truncated or deleted during this read" not in str(error):
            raise
        return None
    return versions, versions[-1] if versions else ABSENT


READS = {
    "load": (_load, False),
    "state": (_state, False),
    "cached state": (_state, True),
    "stored state": (_state_with_snapshot, True),
    "read": (_read, False),
}
"""Each read, and whether it was made before, on a shorter stream."""


@contextmanager
def changing(store, number, change, page=PAGE):
    """Shorten the pages of ``store``, and run ``change`` after that ``number`` of them."""
    reads, numbers = store._reads, count(1)
    read_page = reads._read_page

    async def read_and_change(read):
        found = await done(read_page(read._replace(max_records=min(read.max_records, page))))
        if next(numbers) == number:
            reads._read_page = read_page
            await change()
            reads._read_page = hook
        return found

    is_async = iscoroutinefunction(read_page)
    hook = read_and_change if is_async else lambda read: finish(read_and_change(read))
    reads._read_page = hook
    try:
        yield
    finally:
        reads._read_page = read_page


async def check_read(store, read_name, change_name, upload=None):
    """``upload`` moves the events to slow object storage, which shortens the pages by itself."""
    read, is_repeated = READS[read_name]
    for number in count(1):
        stream = uuid4().hex
        await add(store, stream, 2)
        if is_repeated:
            await read(store, stream)
        await add(store, stream, EVENTS - 2)
        if upload is not None:
            await upload()
        states = [(list(range(EVENTS)), EVENTS - 1)]

        async def change(stream=stream, states=states):
            for step in CHANGES[change_name]:
                await step(store, stream)
                states.append(await _load(store, stream))

        with changing(store, number, change, PAGE if upload is None else 1000):
            found = await read(store, stream)
        assert found in states or (found is None and len(states) > 1), (number, found, states)
        if len(states) == 1:
            assert number > 2, "the read has had only one page"
            return


async def check_all_reads(store):
    for read_name in READS:
        for change_name in CHANGES:
            await check_read(store, read_name, change_name)
