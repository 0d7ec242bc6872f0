"""Tables, watches, leases and locks, when a signal handler raises or a task is cancelled."""

from contextlib import closing
from functools import partial
from operator import attrgetter

import pytest

from quorumlog import JSON, coordination, open_tables, open_tables_async
from quorumlog.errors import LockBusy, UndecodableValue
from support.interruptions import Ledger
from support.swept_calls import (
    CLIENTS,
    Program,
    Scenarios,
    check_read,
    connected,
    done,
    entered,
    interrupt,
    new_name,
    opened_program,
    take,
)

pytestmark = pytest.mark.long
scenarios = Scenarios()

_TTL_S = 600
"""No lock of these tests is freed by its expiry."""


@scenarios.of("put delete")
async def conditional_writes_take_effect_once(client, point):
    table, key = client.table("t", codec=JSON), new_name()

    async def write():
        revision = await done(table.put(key, 1, if_absent=True))
        await done(table.delete(key, if_revision=revision))

    await interrupt(point, write)
    await done(table.put(key, 2))
    values = [change.value for change in await take(table.history(key), [])]
    assert values in ([2], [2, 1], [2, None, 1])


@scenarios.of("transaction commit")
async def a_repeated_commit_takes_effect_once(client, point):
    table, other, key = client.table("t"), client.table("other"), new_name()
    transaction = table.transaction().if_absent(key).put(key, b"1").put_in(other, key, b"1")
    await interrupt(point, transaction.commit)
    await done(transaction.commit())
    for each in (table, other):
        assert len(await take(each.history(key), [])) == 1


@scenarios.of("get get_many list")
async def reads_get_their_own_responses(client, point):
    table, key = client.table("t", codec=JSON), new_name()
    await done(table.put(key, key))

    async def read():
        assert (await done(table.get(key))).value == key
        assert list(await done(table.get_many([key]))) == [key]
        assert [entry.value for entry in await done(table.list(key))] == [key]

    await interrupt(point, read)
    await read()


@scenarios.of("history")
async def a_history_is_whole(client, point):
    table, key = client.table("t", codec=JSON), new_name()
    for value in (1, 2):
        await done(table.put(key, value))
    await check_read(point, partial(table.history, key), attrgetter("value"), [2, 1])


async def _watched(client, point, step):
    """The watch also reports the value that it cannot decode."""
    table, key = client.table("t"), new_name()
    transaction = table.transaction()
    for number, value in enumerate([b"0", b"1", b"{", b"3"]):
        transaction.put(f"{key}{number}", value)
    revision = (await done(transaction.commit())).revision
    watch, ledger = None, Ledger([0, 1, "undecodable", 3])

    async def read():
        nonlocal watch
        watch = watch or client.table("t", codec=JSON).watch(key, start_revision=revision)
        while not ledger.is_complete:
            assert watch.next_revision == revision
            try:
                ledger.add(*[change.value for change in await done(step(watch))])
            except UndecodableValue:
                ledger.add("undecodable")

    await interrupt(point, read)
    await read()
    ledger.check()


@scenarios.of("poll")
async def a_polled_watch_skips_nothing(client, point):
    await _watched(client, point, lambda watch: watch.poll(1))


@scenarios.of("watch")
async def an_iterated_watch_skips_nothing(client, point):
    await _watched(client, point, lambda watch: take(watch, [], 1))


async def _check_free(lock):
    await done((await done(lock.acquire_within(10))).release())


@scenarios.of("lock acquire try_acquire acquire_within holders release")
async def a_lock_that_the_program_has_not_got_is_released(client, point):
    lock, held = client.lock(new_name(), ttl_s=_TTL_S), None

    async def use():
        nonlocal held
        for acquire in (lock.acquire, lock.try_acquire, lambda: lock.acquire_within(10)):
            held = await done(acquire())
            await done(held.release())
        assert not await done(lock.holders())

    await interrupt(point, use)
    if held is not None:
        await done(held.release())
    await _check_free(lock)


@scenarios.of("semaphore")
async def a_waiter_leaves_the_queue(client, point):
    lock = client.semaphore(new_name(), 1, ttl_s=_TTL_S)

    async def wait():
        with pytest.raises(LockBusy):
            await done(lock.acquire_within(0.01))

    async with entered(lock):
        await interrupt(point, wait)
    await _check_free(lock)


async def _use_block(point, manager):
    """Returns False if the exception came before the first statement of ``__enter__`` or
    ``__exit__``, where no Python code can handle it."""

    async def use():
        async with entered(manager()):
            pass

    await interrupt(point, use)
    return not point.was_at_entry_of("__enter__", "__exit__")


@scenarios.of("lock")
async def the_block_of_a_lock_releases_it(client, point):
    lock = client.lock(new_name(), ttl_s=_TTL_S, timeout_s=10)
    if await _use_block(point, lambda: lock):
        async with entered(lock):
            pass


@scenarios.of("election campaign")
async def the_block_of_a_leader_resigns(client, point):
    name = new_name()
    if await _use_block(point, client.election(name, ttl_s=_TTL_S).campaign):
        await _check_free(client.lock(name))


@scenarios.of("run campaign_until_elected announce leader resign")
async def a_leader_resigns_after_its_work(client, point):
    election, leadership = client.election(new_name(), ttl_s=_TTL_S), None

    async def lead():
        nonlocal leadership
        leadership = await done(election.campaign_until_elected("a"))
        assert (await done(election.leader())).value == "a"
        await done(leadership.resign())
        await done(election.run(lambda leading: leading.announce("b")))

    await interrupt(point, lead)
    if leadership is not None:
        await done(leadership.resign())
    await _check_free(client.lock(election.name))


@scenarios.of("observe")
async def an_observer_does_not_end_silently(client, point):
    observe = client.election(new_name()).observe
    await check_read(point, observe, repr, ["None"], is_endless=True)


@scenarios.of("lease revoke")
async def a_repeated_revocation_deletes_the_keys(client, point):
    table, key = client.table("t"), new_name()
    lease = await done(table.lease(_TTL_S))
    await done(table.put(key, b"1", lease=lease))

    async def revoke():
        await done(lease.revoke())
        await done(table.revoke(await done(table.lease(_TTL_S))))

    await interrupt(point, revoke)
    await done(lease.revoke())
    assert await done(table.get(key)) is None


def _open_tables(path, is_async):
    return (open_tables_async if is_async else open_tables)(path)


@pytest.fixture(scope="module", params=[*CLIENTS, "sync-embedded", "async-embedded"])
def opened(request, tmp_path_factory):
    kind, path = request.param, tmp_path_factory.mktemp("tables")
    if kind in CLIENTS:
        yield from opened_program(kind, lambda _: connected(kind, path))
    else:
        yield from opened_program(kind, partial(_open_tables, None))


@pytest.mark.parametrize("name", scenarios)
def test_after_an_interruption(opened, name):
    program, client = opened
    program.sweep(partial(scenarios[name], client))


@pytest.mark.parametrize("is_async", [False, True])
def test_a_repeated_close_of_embedded_tables_unlocks_them(tmp_path, is_async):
    keys = []

    async def restart(point):
        tables = await done(_open_tables(tmp_path, is_async))
        assert {entry.key for entry in await done(tables.table("t").list())} == set(keys)
        keys.append(new_name())
        await done(tables.table("t").put(keys[-1], b""))
        await interrupt(point, tables.close)
        await done(tables.close())

    with closing(Program(is_async=is_async)) as program:
        program.sweep(restart)


def test_each_call_has_a_sweep():
    names = ("Table", "Tables", "Watch", "Lease", "Lock", "HeldLock", "Election", "Leadership")
    classes = [getattr(coordination, prefix + name) for name in names for prefix in ("", "Async")]
    assert scenarios.unswept(*classes) == {"table", "on_loss", "close"}  # `close` is swept above
