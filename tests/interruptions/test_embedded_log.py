"""The embedded log, when a signal handler runs or a task is cancelled.

``embedded/test_interrupt.py`` combines interrupted appends with crashes and disk errors.
"""

import threading
from contextlib import closing, suppress
from functools import partial
from operator import attrgetter
from tempfile import TemporaryDirectory

import pytest

import quorumlog
from quorumlog import JSON
from quorumlog.embedded.aio import AsyncLog
from quorumlog.embedded.following import LogFollower
from quorumlog.embedded.log import EmbeddedLog
from quorumlog.errors import Closed, WrongContext, WrongExpectedOffset
from support.interruptions import signal_points
from support.swept_calls import (
    Program,
    Scenarios,
    check_read,
    done,
    entered,
    interrupt,
    new_name,
    take,
)

pytestmark = pytest.mark.long
scenarios = Scenarios()
_VALUE = attrgetter("value")


async def _filled(log):
    """A new key with the values 0 to 2, and the offset of the first."""
    key = new_name()
    offset = await done(log.append_batch([(key, 0), (key, 1)]))
    await done(log.append(2, key=key))
    return key, offset


@scenarios.of("append append_batch append_keyed flush")
async def appends_keep_their_order(log, point):
    key, acknowledged = new_name(), []

    async def append():
        acknowledged.append(await done(log.append(0, key=key)))
        acknowledged.append(await done(log.append_batch([(key, 1)])))
        acknowledged.append(await done(log.append_keyed([(key, 2)], expected={key: 1})))
        await done(log.flush())

    await interrupt(point, append)
    await done(log.append("last", key=key))
    *records, last = await take(log.read_key(key), [])
    assert len(records) - len(acknowledged) in (0, 1)
    assert [record.value for record in records] == list(range(last.version))


@scenarios.of("append")
async def a_retry_conflicts_only_with_what_can_be_read(log, point):
    end = log.end_offset
    append = partial(log.append, 0, expected_end=end)
    await interrupt(point, append)
    with suppress(WrongExpectedOffset):
        await done(append())
    assert log.end_offset == end + 1


@scenarios.of("read")
async def a_read_is_whole(log, point):
    _, offset = await _filled(log)
    await check_read(point, partial(log.read, offset), _VALUE, [0, 1, 2])


@scenarios.of("read")
async def a_filtered_read_backwards_is_whole(log, point):
    key, offset = await _filled(log)
    await check_read(point, partial(log.read, offset, reverse=True, key=key), _VALUE, [2, 1, 0])


@scenarios.of("read_versioned")
async def a_read_with_versions_is_whole(log, point):
    _, offset = await _filled(log)
    await check_read(point, partial(log.read_versioned, offset), _VALUE, [0, 1, 2])


@scenarios.of("read_key")
async def a_read_of_a_key_is_whole(log, point):
    key, _ = await _filled(log)
    await check_read(point, partial(log.read_key, key), _VALUE, [0, 1, 2])


@scenarios.of("list_keys")
async def a_listing_is_whole(log, point):
    key, _ = await _filled(log)
    await check_read(point, partial(log.list_keys, key), bytes.decode, [key])


@scenarios.of("newest version_at offset_for_time")
async def lookups_can_be_repeated(log, point):
    key, offset = await _filled(log)

    async def look_up():
        assert (await done(log.newest(key))).value == 2
        assert await done(log.version_at(key, offset + 1)) == 1
        assert await done(log.offset_for_time(0)) == 0

    await interrupt(point, look_up)
    await look_up()


@scenarios.of("truncate_key delete_before housekeep")
async def deletions_can_be_repeated(log, point):
    key, _ = await _filled(log)

    async def delete():
        await done(log.truncate_key(key, 1))
        await done(log.delete_before(log.end_offset))
        assert not (await done(log.housekeep())).errors

    await interrupt(point, delete)
    await delete()
    await done(log.append("kept"))
    assert [record.value for record in await take(log.read(), [])] == ["kept"]


def _open(path, is_async):
    return (quorumlog.open_async if is_async else quorumlog.open)(path, key_index=True, codec=JSON)


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("name", scenarios)
def test_after_an_interruption(name, is_async):
    async def in_new_log(point):
        # In a log that grows, each run would have more points than the one before.
        async with entered(_open(None, is_async)) as log:
            await scenarios[name](log, point)

    with closing(Program(is_async=is_async)) as program:
        program.sweep(in_new_log, sample=30)


@pytest.mark.parametrize("is_async", [False, True])
def test_a_log_opens_whole_after_a_repeated_close(tmp_path, is_async):
    offsets = []

    async def restart(point):
        log = await done(_open(tmp_path, is_async))
        offsets.append(await done(log.append(0, key="key")))
        assert (await done(log.newest("key"))).version == len(offsets) - 1
        await interrupt(point, log.close)
        await done(log.close())

    with closing(Program(is_async=is_async)) as program:
        program.sweep(restart)


def test_a_reader_can_be_interrupted_while_it_waits_at_the_end():
    async def follow(point):
        read = partial(log.read, log.end_offset, follow=True)
        writer = threading.Timer(0.01, log.append, [b"late"])
        writer.start()
        await check_read(point, read, _VALUE, [b"late"], is_endless=True)
        writer.join()

    with quorumlog.open(None) as log:
        Program(is_async=False).sweep(follow, sample=30)


def test_the_read_of_a_follower_is_whole(tmp_path):
    async def follow(point):
        with (
            TemporaryDirectory(dir=tmp_path) as path,
            quorumlog.open(path, codec=JSON) as log,
            quorumlog.follow(path, codec=JSON) as follower,
        ):
            await _filled(log)
            await check_read(point, follower.read, _VALUE, [0, 1, 2])

    Program(is_async=False).sweep(follow, sample=30)


def test_a_signal_handler_can_close_the_log_that_it_has_interrupted(tmp_path, monkeypatch):
    monkeypatch.setattr("quorumlog._base.signal_handlers._CLOSE_WAIT_S", 0.01)
    for point in signal_points(KeyboardInterrupt):
        acknowledged_end = 0
        with TemporaryDirectory(dir=tmp_path) as path:
            with _open(path, False) as log, suppress(Closed):
                with point.calling(log.close):
                    acknowledged_end = log.append(0, key="key") + 1
                    assert log.newest("key").offset == 0
                log.flush()
                assert not point.was_reached
            with quorumlog.follow(path) as follower:
                assert follower.end_offset >= acknowledged_end


@pytest.mark.parametrize("settings", [{}, {"fsync": "never"}, {"key_index": True}])
def test_a_write_of_a_signal_handler_during_an_append_succeeds_or_is_refused(settings):
    def write():
        with suppress(WrongContext):
            offsets.append(log.append(b"handler", key="key"))
        with suppress(WrongContext):
            log.flush()

    offsets = []
    with quorumlog.open(None, **settings) as log:
        for point in signal_points(KeyboardInterrupt):
            with point.calling(write):
                offsets.append(log.append(b"program", key="key"))
        assert sorted(offsets) == list(range(log.end_offset))


@pytest.mark.parametrize("key_index", [False, True])
def test_a_write_of_a_signal_handler_during_a_read_succeeds_or_is_refused(key_index, monkeypatch):
    def write():
        with suppress(WrongContext):
            offsets.append(log.append(b"handler", key="other"))
        with suppress(WrongContext):
            log.flush()

    monkeypatch.setattr("quorumlog.embedded.commit._READ_WAIT_S", 0.01)
    with quorumlog.open(None, key_index=key_index) as log:
        offsets = [log.append(b"program", key="key")]
        for point in signal_points(KeyboardInterrupt):
            with point.calling(write):
                records = log.read_key("key") if key_index else log.read(0, end=1)
                assert [record.value for record in records] == [b"program"]
        assert offsets == list(range(log.end_offset))
        assert len(offsets) > 10


def test_each_call_has_a_sweep():
    # `close` is swept above. `backup` only passes the path of the log to `quorumlog.backup`.
    assert scenarios.unswept(EmbeddedLog, AsyncLog, LogFollower) == {"close", "backup"}
