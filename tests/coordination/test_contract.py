"""What tables, locks and elections do: in memory, on disk and in a cluster, for asyncio and for
threads. The behaviour that depends on time is in ``test_time.py``."""

import asyncio

import pytest

from quorumlog import (
    JSON,
    ComparisonFailed,
    InvalidArgument,
    LeaseEnded,
    LockBusy,
    LockLost,
    StaleFencingToken,
    UndecodableValue,
)
from quorumlog.coordination import Entry, Holder
from support.coordinators import everywhere, queue_length, until_queued


def pairs(found):
    return [(each.key, each.value) for each in found]


@everywhere
async def test_keys_are_written_only_if_their_conditions_are_met(client):
    table = client.table("t1")
    assert await table.get("a") is None
    assert await table.get_many(["a", "b"]) == {}
    first = await table.put("a", b"", if_absent=True)
    assert await table.get("a") == Entry("a", b"", first, first)
    second = await table.put("a", b"2", if_revision=first)
    assert await table.get("a", local=True) == Entry("a", b"2", second, first)
    for condition, expected in [({"if_revision": first}, first), ({"if_absent": True}, "absent")]:
        with pytest.raises(ComparisonFailed) as caught:
            await table.put("a", b"3", **condition)
        assert caught.value.failed == (("a", expected, second),)
    with pytest.raises(ComparisonFailed):
        await table.delete("a", if_revision=first)
    assert await table.delete("a", if_revision=second)
    assert not await table.delete("a")
    assert not await table.delete("a", if_revision=0)
    third = await table.put("a", b"4", if_revision=0)
    assert await table.get_many(["b", "a", "a"]) == {"a": Entry("a", b"4", third, third)}
    assert await table.delete("a")
    assert first < second < third


@everywhere
async def test_a_list_is_sorted_by_bytes_and_has_pages(client):
    table = client.table("t1", codec=JSON)
    assert await table.list() == []
    keys = ["a", "a/", "a/1", "a/\uffff", "a/\U0010ffff", "a0", "ü"]
    transaction = table.transaction()
    for key in reversed(keys):
        transaction.put(key, [key])
    revision = (await transaction.commit()).revision
    async with table.lease():
        listing = await table.list()
    assert pairs(listing) == [(key, [key]) for key in keys]
    assert listing.revision >= revision
    assert [each.key for each in await table.list("a/")] == keys[1:5]
    assert [each.key for each in await table.list("a/", after="a/", limit=2)] == keys[2:4]
    assert await table.list("a/", after="b") == []


@everywhere
async def test_a_transaction_changes_all_tables_or_none(client):
    table, other = client.table("t1"), client.table("t2", codec=JSON)
    revision = await table.put("a", b"1")
    await other.put("old", 0)

    def moving():
        changes = table.transaction().delete("a").put("b", b"1").put_in(table, "c", b"2")
        return changes.put_in(other, "new", {"n": 1}).delete_in(other, "old")

    with pytest.raises(ComparisonFailed) as caught:
        await moving().if_value("a", b"2").if_revision("a", revision).if_present("b").commit()
    assert caught.value.failed == (("a", "value", revision), ("b", "present", None))
    assert pairs(await other.list()) == [("old", 0)]
    transaction = moving().if_value("a", b"1").if_absent("b")
    committed = await transaction.commit()
    assert committed.is_delivered
    assert await transaction.commit() == committed
    assert {(each.key, each.revision) for each in await table.list()} == {
        ("b", committed.revision),
        ("c", committed.revision),
    }
    assert pairs(await other.list()) == [("new", {"n": 1})]
    with pytest.raises(InvalidArgument, match="after `commit`"):
        transaction.delete("b")
    assert (await table.transaction().commit()).revision == 0

    refused = table.transaction().if_present("d").put("e", b"")
    with pytest.raises(ComparisonFailed):
        await refused.commit()
    await table.put("d", b"")
    assert (await refused.commit()).revision, "the conditions are checked again"


@everywhere
async def test_history_and_watches_return_each_change(client):
    table = client.table("t1")
    first = await table.put("a/1", b"1")
    async with table.watch("a/") as watch:
        assert await watch.poll() == []
        await table.put("b", b"")
        both = await table.transaction().put("a/1", b"2").put("a/10", b"3").commit()
        await table.delete("a/1")
        assert pairs([await anext(watch)]) == [("a/1", b"2")]
    assert watch.next_revision == both.revision
    resumed = await table.watch("a/", start_revision=watch.next_revision).poll(10)
    assert pairs(resumed) == [("a/1", b"2"), ("a/10", b"3"), ("a/1", None)]
    assert [each.is_deleted for each in resumed] == [False, False, True]
    assert pairs(await table.watch(start_revision=both.revision + 1).poll()) == [("a/1", None)]
    of_key = await table.watch(key="a/1", start_revision=0).poll()
    assert [each.revision for each in of_key] == [first, both.revision, resumed[-1].revision]
    assert [each async for each in table.history("a/1")] == of_key[::-1]
    assert [each async for each in table.history("unknown")] == []
    with pytest.raises(InvalidArgument, match="must begin at"):
        await table.watch(start_revision=1000).poll()


@everywhere
async def test_a_value_that_the_codec_cannot_decode_hides_no_other_change(client):
    raw, table = client.table("t1"), client.table("t1", codec=JSON)
    for value in (b"1", b"{", b"3"):
        await raw.put("a", value)
    watch = table.watch(start_revision=1)
    assert pairs(await watch.poll()) == [("a", 1)]
    with pytest.raises(UndecodableValue):
        await watch.poll()
    assert (await anext(watch)).value == 3
    history = table.history("a")
    assert (await anext(history)).value == 3
    with pytest.raises(UndecodableValue):
        await anext(history)


@everywhere
async def test_each_key_refuses_older_tokens_also_after_its_deletion(client):
    table = client.table("t1")
    await table.put("a", b"", fencing_token=5)
    await table.put("b", b"", fencing_token=1)
    await table.put("a", b"without a token")
    assert (await table.get("a")).fencing_token == 5
    with pytest.raises(StaleFencingToken) as caught:
        await table.transaction(fencing_token=4).put("b", b"stale").delete("a").commit()
    assert (caught.value.token, caught.value.newest) == (4, 5)
    assert (await table.get("b")).value == b""
    assert await table.delete("a")
    assert await table.delete("b", fencing_token=5)
    assert not await table.delete("absent", fencing_token=5)
    for key in ("a", "b", "absent"):
        with pytest.raises(StaleFencingToken):
            await table.put(key, b"", fencing_token=4)
    assert await table.list() == []
    await table.put("a", b"", fencing_token=5)


@everywhere
async def test_a_lease_takes_its_keys_with_it(client):
    table = client.table("t1")
    async with table.lease() as lease:
        await table.transaction().put("a", b"", lease=lease).put("b", b"", lease=lease.id).commit()
        assert (await table.get("a")).lease == lease.id
        await table.put("b", b"without the lease")
    assert [each.key for each in await table.list()] == ["b"]
    assert (lease.is_valid, lease.lost.is_set(), lease.remaining_s) == (False, False, 0)
    await lease.revoke()
    with pytest.raises(LeaseEnded):
        await table.put("a", b"", lease=lease)
    with pytest.raises(LeaseEnded):
        async with lease:
            pytest.fail("the block runs without the lease")
    later = await table.lease()
    assert later.id > lease.id
    assert [await table.revoke(later), await table.revoke(later.id)] == [True, False]


@everywhere
async def test_waiters_get_a_lock_in_their_order_and_readers_do_not_overtake_a_writer(client):
    entered = []

    async def enter(name):
        async with client.lock("l", shared=name.startswith("reader")) as held:
            entered.append((held.token, name))

    first = await client.lock("l", shared=True, value="first").acquire()
    second = await client.lock("l", shared=True).try_acquire()
    assert await client.lock("l").holders() == [(first.token, "first"), (second.token, "")]
    assert await client.lock("l").try_acquire() is None
    names = ["writer 1", "reader", "writer 2"]
    async with asyncio.TaskGroup() as tasks:
        for count, name in enumerate(names, 3):
            tasks.create_task(enter(name))
            await until_queued(client, "l", count)
        assert await client.lock("l", shared=True).try_acquire() is None
        await first.release()
        assert entered == []
        await second.release()
    assert [name for _, name in entered] == names
    assert entered == sorted(entered)
    assert await queue_length(client, "l") == 0


@everywhere
async def test_a_semaphore_has_as_many_holders_as_permits(client):
    semaphore = client.semaphore("s", 2, timeout_s=0.001)
    first, second = await semaphore.acquire(), await semaphore.acquire()
    with pytest.raises(LockBusy, match=r"within 0\.001 s"):
        await semaphore.acquire()
    assert await queue_length(client, "s") == 2
    waiting = asyncio.ensure_future(semaphore.acquire_within(None))
    await until_queued(client, "s", 3)
    await second.release()
    third = await waiting
    assert [each.token for each in await semaphore.holders()] == [first.token, third.token]


@everywhere
async def test_a_transaction_can_require_a_lock_of_its_own_table(client):
    table = client.table("t1")
    async with table.lock("l") as held, client.lock("l") as elsewhere:
        await held.transaction().put("a", b"1").commit()
        # The table would answer that the lock is lost, and an election would begin again forever.
        with pytest.raises(InvalidArgument, match="belongs to table 'quorumlog-locks'"):
            table.transaction().if_held(elsewhere)
        with pytest.raises(InvalidArgument, match="belongs to table"):
            await table.put("a", b"", lease=elsewhere)
        with pytest.raises(InvalidArgument, match="belongs to table"):
            await table.revoke(elsewhere)
    with pytest.raises(LockLost):
        await table.transaction().if_held(held).put("a", b"2").commit()
    assert (await table.get("a")).value == b"1"


@everywhere
async def test_observers_follow_the_leader_of_an_election(client):
    election = client.election("e")
    observed = election.observe()
    assert await anext(observed) is None
    async with election.campaign("first") as first:
        assert await anext(observed) == Holder(first.token, "first")
        with pytest.raises(LockBusy):
            await election.campaign(timeout_s=0)
        waiting = asyncio.ensure_future(election.campaign("second"))
        await until_queued(client, "e", 2)
        await first.announce("changed")
        assert await anext(observed) == await election.leader() == (first.token, "changed")
    second = await waiting
    assert await anext(observed) == (second.token, "second")
    with pytest.raises(LockLost):
        await first.announce("late")
    await second.resign()
    assert await anext(observed) is None


@everywhere
async def test_two_holders_that_have_read_one_number_do_not_both_issue_the_next(client):
    invoices = client.table("t1", codec=JSON)
    for locks in (invoices, client.table("t2")):
        await invoices.put("number", 1000)
        paused = await locks.lock("billing").acquire()
        its_number = (await invoices.get("number")).value + 1
        await locks.revoke(paused.token)  # as if it had expired during a pause
        async with locks.lock("billing") as held:
            number = (await invoices.get("number")).value + 1
            with pytest.raises(StaleFencingToken, match="lock has ended") as caught:
                await invoices.put("number", its_number, fencing_token=paused.token)
            with pytest.raises(StaleFencingToken):
                await invoices.delete("number", fencing_token=paused.token)
            assert caught.value.token == paused.token
            assert (await invoices.get("number")).value == 1000
            await invoices.put("number", number, fencing_token=held.token)
        await paused.release()
        assert (await invoices.get("number")).value == 1001


@everywhere
async def test_none_is_no_revision(client):
    table = client.table("no-revision")
    await table.put("stock", b"5")
    with pytest.raises(InvalidArgument, match="if entry else 0"):
        await table.put("stock", b"1", if_revision=None)
    with pytest.raises(InvalidArgument, match="if entry else 0"):
        await table.delete("stock", if_revision=None)
    assert (await table.get("stock")).value == b"5"
