"""Expiry, time limits and cancellations, in memory and in a cluster."""

import asyncio
import os
from itertools import count
from unittest.mock import patch

import pytest

import quorumlog
from quorumlog import Closed, LeaseEnded, LockBusy, LockLost, Unavailable, WrongContext
from quorumlog.protocol.names import LOCKS_TABLE
from support.coordinators import (
    against,
    dead_holder,
    in_virtual_time,
    queue_length,
    until_queued,
)
from support.virtual_time import block


def now_s():
    return asyncio.get_running_loop().time()


async def revoke(client, held):
    assert await client.table(LOCKS_TABLE).revoke(held)


@in_virtual_time
async def test_keys_expire_after_their_time_to_live_and_not_before(client):
    table = client.table("t1")
    await table.put("kept", b"", ttl_s=1)
    await table.put("kept", b"")
    start_s = now_s()
    await table.put("a", b"", ttl_s=2)
    await table.put("b", b"", lease=await dead_holder(table, 3))
    assert 1.9 < (await table.get("a")).expires_in_s < 2.3
    watch = table.watch()
    for key, ttl_s in [("a", 2), ("b", 3)]:
        change = await anext(watch)
        assert (change.key, change.is_deleted, change.is_expired) == (key, True, True)
        assert ttl_s <= now_s() - start_s < ttl_s * 1.1 + 0.1
    assert [each.key for each in await table.list()] == ["kept"]


@in_virtual_time
async def test_a_holder_and_a_waiter_keep_their_places_for_longer_than_the_time_to_live(client):
    lock = client.lock("l", ttl_s=2)
    async with lock as held:
        waiting = asyncio.create_task(lock.acquire())
        await asyncio.sleep(7)
        assert held.is_valid
        assert 1.4 < held.remaining_s <= 2
        with pytest.raises(WrongContext, match="not reentrant"):
            await lock.__aenter__()
    assert (await waiting).token == held.token + 1


@in_virtual_time
async def test_the_lock_of_a_dead_holder_is_handed_over_after_its_time_to_live(client):
    await client.lock("l").holders()
    start_s = now_s()
    dead = await dead_holder(client.table(LOCKS_TABLE), 3, "l")
    with pytest.raises(LockBusy):
        await client.lock("l", timeout_s=1).acquire()
    assert 1 <= now_s() - start_s < 1.1
    assert (await client.lock("l").acquire()).token > dead
    assert 3 <= now_s() - start_s < 3.5


@in_virtual_time
async def test_a_waiter_whose_lease_was_revoked_joins_the_queue_again(client):
    async with client.lock("l") as held:
        waiting = asyncio.create_task(client.lock("l").acquire())
        await until_queued(client, "l", 2)
        await revoke(client, held.token + 1)
        await asyncio.sleep(0.1)
        assert await queue_length(client, "l") == 2
    assert (await waiting).is_valid


@in_virtual_time
async def test_a_cancellation_at_any_await_leaves_no_lease_in_the_queue(client):
    class Counting:
        """Cancels the task when it waits for the n-th time."""

        def __init__(self, coroutine, number):
            self.steps, self.number = coroutine.__await__(), number

        def __await__(self):
            for _ in range(self.number):
                try:
                    yield next(self.steps)
                except StopIteration:
                    return
            asyncio.current_task().cancel()
            yield from self.steps

    async def use():
        async with client.lock("l", ttl_s=60):
            await asyncio.sleep(0)

    async def cancelled_at(number):
        await Counting(use(), number)

    for number in count():
        other = await client.lock("l").acquire()
        task = asyncio.create_task(cancelled_at(number))
        await asyncio.sleep(0.05)
        await other.release()
        await asyncio.wait([task])
        await asyncio.sleep(0.05)
        assert await queue_length(client, "l") == 0
        if not task.cancelled():
            break
    assert number > 4


@in_virtual_time
async def test_a_lost_lock_is_reported_at_the_end_of_its_block(client):
    async def hold(error=None):
        async with client.lock("l", ttl_s=1) as held:
            await revoke(client, held)
            await held.lost.wait()
            assert (held.is_valid, held.remaining_s) == (False, 0)
            if error:
                raise error

    with pytest.raises(LockLost):
        await hold()
    with pytest.raises(KeyError):
        await hold(KeyError())


@against("memory")
async def test_a_lease_is_invalid_directly_after_a_pause(client):
    async def pause():
        async with client.table("t1").lease(1) as lease:
            block(0.8)
            assert (lease.is_valid, lease.lost.is_set()) == (False, False)

    with pytest.raises(LeaseEnded):
        await pause()


@against("memory")
async def test_a_lease_is_lost_in_time_if_its_renewals_fail(client):
    async def fail(command):
        await asyncio.sleep(0.049)
        raise Unavailable("no leader")

    table = client.table("t1")
    lease = await table.lease(0.1)
    table._port.write = fail
    await lease.lost.wait()
    assert lease.remaining_s > 0.024


@against("memory")
async def test_cancel_on_loss_does_not_swallow_other_cancellations(client):
    async def hold(on_loss=lambda: None, timeout_s=None):
        async with client.lock("l", ttl_s=1, cancel_on_loss=True) as held:
            held.on_loss(on_loss)
            await revoke(client, held)
            async with asyncio.timeout(timeout_s):
                await asyncio.Event().wait()

    with pytest.raises(LockLost):
        await hold(timeout_s=5)
    with pytest.raises(TimeoutError):
        await hold(timeout_s=0.1)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.1):
            await hold()
    assert asyncio.current_task().cancelling() == 0
    task = asyncio.create_task(hold(lambda: task.cancel()))
    await asyncio.wait([task])
    assert task.cancelled()


@in_virtual_time
async def test_run_stops_the_work_when_the_leadership_is_lost_and_starts_it_again(client):
    tokens = []

    async def work(leadership):
        tokens.append(leadership.token)
        if len(tokens) == 1:
            await revoke(client, leadership)
            await asyncio.Event().wait()
        return "result"

    election = client.election("e", ttl_s=1)
    assert await election.run(work) == "result"
    assert tokens[0] < tokens[1]
    assert await election.leader() is None


@against("memory")
async def test_a_campaign_can_be_a_task(client):
    leadership = await asyncio.create_task(client.election("e").campaign())
    waiting = asyncio.create_task(client.election("e").campaign())
    await until_queued(client, "e", 2)
    waiting.cancel()
    await leadership.resign()
    await until_queued(client, "e", 0)


@in_virtual_time
async def test_closing_loses_held_locks_and_ends_waiting_calls(client):
    table = client.table("t1")
    await table.put("a", b"")
    held = await client.lock("l").acquire()
    campaign = client.election("l").run(lambda leadership: asyncio.sleep(0))
    calls = [client.lock("l").acquire(), anext(table.watch()), campaign]
    waiting = asyncio.gather(*calls, return_exceptions=True)
    await until_queued(client, "l", 3)
    start_s = now_s()
    await client.close()
    assert held.lost.is_set()
    await held.release()
    assert [type(each) for each in await waiting] == [Closed] * 3
    assert now_s() - start_s < 1
    for call in (table.get("a"), table.put("a", b""), table.lease()):
        with pytest.raises(Closed):
            await call


async def test_closing_takes_a_cancelled_waiter_out_of_the_queue(tmp_path):
    async with quorumlog.open_tables_async(tmp_path) as tables:
        held = await tables.lock("l", ttl_s=600).acquire()
        waiting = asyncio.create_task(tables.lock("l", ttl_s=600).acquire())
        await until_queued(tables, "l", 1)
        waiting.cancel()
        await asyncio.wait([waiting])
    async with quorumlog.open_tables_async(tmp_path) as tables:
        await tables.table("quorumlog-locks").revoke(held.token)
        assert await tables.lock("l").holders() == []


async def test_reading_a_lock_creates_no_table(tmp_path):
    async with quorumlog.open_tables_async(tmp_path) as tables:
        assert await tables.table("typo").lock("l").holders() == []
        assert await tables.election("e").leader() is None
    assert [each for each in os.listdir(tmp_path) if each != "lock"] == []


@in_virtual_time
async def test_a_watch_continues_after_a_cancellation_and_has_one_reader(client):
    table = client.table("t1")
    async with table.watch() as watch:
        reading = asyncio.ensure_future(anext(watch))
        await asyncio.sleep(6)
        with pytest.raises(WrongContext):
            await watch.poll()
        reading.cancel()
        await table.put("a", b"")
        assert (await anext(watch)).key == "a"


@in_virtual_time
async def test_poll_returns_in_time_while_other_keys_change(client):
    async def slowly(request):
        await table.put("other", b"")
        return await watch_at_once(request)

    table = client.table("t1")
    async with table.watch(key="a") as watch, asyncio.timeout(0.5):
        assert await watch.poll(0.0105) == []
        watch_at_once, table._port.watch = table._port.watch, slowly
        assert await watch.poll(0.05) == []


@against("memory")
async def test_poll_finds_a_change_after_many_changes_of_other_keys(client):
    table = client.table("t1")
    for key in ("other", "other", "other", "a"):
        await table.put(key, bytes(100_000))
    assert len(await table.watch(key="a", start_revision=1).poll()) == 1


@against("memory")
async def test_a_loop_of_reads_lets_other_tasks_run(client):
    table = client.table("t1")
    await table.put("a", b"")
    other = asyncio.create_task(asyncio.sleep(0))
    for _ in range(10):
        await table.get("a")
    assert other.done()


@in_virtual_time
async def test_each_callback_of_a_loss_runs_to_its_end(client):
    async def note():
        await asyncio.sleep(0)
        calls.append("async")

    calls, errors = [], []
    held = await client.lock("a").acquire()
    for callback in (lambda: 1 / 0, note, lambda: calls.append("plain")):
        held.on_loss(callback)
    with patch.object(asyncio.get_running_loop(), "call_exception_handler", errors.append):
        await revoke(client, held)
        await held.lost.wait()
        await asyncio.sleep(1)
    assert calls == ["plain", "async"]
    assert [type(each["exception"]) for each in errors] == [ZeroDivisionError]


@in_virtual_time
async def test_run_awaits_the_coroutine_that_an_async_decorator_returns(client):
    async def work(leadership):
        return leadership.is_valid

    async def wrapper(leadership):
        return work(leadership)

    assert await client.election("e").run(wrapper) is True


@in_virtual_time
async def test_a_write_does_not_succeed_if_the_lock_of_another_table_is_lost_meanwhile(client):
    invoices = client.table("t1")
    held = await client.lock("billing", ttl_s=10).acquire()
    write = invoices._port.write

    async def write_after_a_pause(*arguments):
        block(8)
        return await write(*arguments)

    with (
        patch.object(invoices._port, "write", write_after_a_pause),
        pytest.raises(quorumlog.OutcomeUnknown, match="next holder"),
    ):
        await invoices.put("number", b"1001", fencing_token=held.token)
    await held.release()
    assert invoices._port.held_locks == {}
