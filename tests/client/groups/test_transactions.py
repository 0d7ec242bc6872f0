"""Outputs that are committed together with the positions of a group."""

import asyncio

import pytest

from quorumlog import AssignmentLost, InvalidArgument, OutcomeUnknown, UnknownTopic
from support.coordinators import on_nodes
from support.group_members import Reader, fill, in_process, positions, records_of, send
from support.waiting import until


async def prepare(client, partitions=1, records=3):
    await fill(client, "in", partitions, records)
    await fill(client, "out", 2)
    return client.group_consumer("in", "g", auto_commit_s=None)


def copy(transaction, records):
    for record in records:
        name = b"%d@%d" % (record.partition, record.offset)
        transaction.append("out", name, partition=record.offset % 2)
    return transaction


async def outputs(client):
    return sorted(each.value.decode() for each in await records_of(client, "out"))


@on_nodes(1)
async def test_lag_reaches_zero_after_transactions_and_offsets_are_dense(cluster, client):
    async with await prepare(client, records=6) as consumer:
        for _ in range(3):
            async with consumer.transaction() as transaction:
                copy(transaction, await consumer.getmany(5, max_records=2))
                transaction.put_in(client.table("counts"), "a", b"")
            assert transaction.is_committed
    assert sorted(each.offset for each in await records_of(client, "out")) == [0, 0, 1, 1, 2, 2]
    async with client.consumer("out", group="next", auto_commit_s=5) as reader:
        for _ in range(6):
            await anext(reader)
        await reader.commit()
    assert [(await client.group(each).describe()).lag for each in ("g", "next")] == [0, 0]


@pytest.mark.long
@on_nodes(1)
async def test_an_abandoned_transaction_blocks_no_reader_and_writes_nothing(cluster, client):
    async def begin(own):
        consumer = own.group_consumer("in", "g", auto_commit_s=None, ttl_s=1)
        begun.append(copy(consumer.transaction(), await consumer.getmany(5)))

    begun, successor = [], await prepare(client)
    async with in_process(cluster, begin):
        await until(lambda: begun)
        await send(client, "out", [b"plain"])
        assert await outputs(client) == ["plain"]
    async with successor:
        await copy(successor.transaction(), await successor.getmany(5)).commit()
    assert await outputs(client) == ["0@0", "0@1", "0@2", "plain"]


@on_nodes(1)
async def test_an_abort_delivers_the_inputs_again_and_disturbs_no_other_member(cluster, client):
    async def fail():
        async with consumer.transaction() as transaction:
            copy(transaction, await consumer.getmany(5))
            raise KeyError

    async with await prepare(client, 2) as consumer, Reader(client) as other:
        await until(lambda: other.count == 1)
        await copy(consumer.transaction(), [await anext(consumer)]).commit()
        with pytest.raises(KeyError):
            await fail()
        await copy(consumer.transaction(), [await anext(consumer)]).abort()
        await copy(consumer.transaction(), await consumer.getmany(5)).commit()
        assert [name[1:] for name in await outputs(client)] == ["@0", "@1", "@2"]
        assert len(other.events) == 1


@on_nodes(1)
async def test_after_a_failed_commit_each_output_is_written_once(cluster, client):
    async def lose_response(*args):
        response = await call(*args)
        if args[1] == "Write" and args[2].commands[0].transaction.parts:
            raise OutcomeUnknown("no answer")
        return response

    async with await prepare(client) as consumer:
        with pytest.raises(UnknownTopic):
            await copy(consumer.transaction(), [await anext(consumer)]).append("no", b"").commit()
        large = copy(consumer.transaction(), [await anext(consumer)])
        for _ in range(3):
            large.append("out", bytes(800_000))
        with pytest.raises(InvalidArgument, match="limit"):
            await large.commit()
        call, client._table_calls.call = client._table_calls.call, lose_response
        with pytest.raises(OutcomeUnknown):
            await copy(consumer.transaction(), [await anext(consumer)]).commit()
        client._table_calls.call = call
        await copy(consumer.transaction(), await consumer.getmany(5)).commit()
    assert await outputs(client) == ["0@0", "0@1", "0@2"]


@on_nodes(1)
async def test_no_outputs_are_written_for_inputs_whose_partition_was_revoked(cluster, client):
    async with await prepare(client, 2, 1) as consumer:
        records = [await anext(consumer), await anext(consumer)]
        async with Reader(client, auto_commit_s=None) as other:
            await consumer.getmany(1)
            with pytest.raises(AssignmentLost):
                await copy(consumer.transaction(), records).commit()
            await copy(consumer.transaction(), await consumer.getmany(5)).commit()
            assert (await outputs(client), other.seen) == (["0@0"], [("in", 1, 0)])


@on_nodes(1)
async def test_members_that_read_inside_their_transactions_are_not_fenced(cluster, client):
    class Copier(Reader):
        async def read(self):
            while True:
                async with self.consumer.transaction() as transaction:
                    copy(transaction, await self.consumer.getmany(0.5, max_records=1))
                    await asyncio.sleep(0.2)
                assert transaction.is_committed

    await prepare(client, 2, 4)
    async with Copier(client, auto_commit_s=None) as a:
        await until(lambda: a.count == 2)
        async with Copier(client, auto_commit_s=None) as b:
            await asyncio.sleep(3)
            assert (a.events[1:], b.events) == ([("revoked", [1])], [("assigned", [1])])
    assert (len(await outputs(client)), await positions(client)) == (8, [4, 4])


@on_nodes(1)
async def test_an_abort_also_ends_the_other_open_transactions(cluster, client):
    async with await prepare(client) as consumer:
        first = copy(consumer.transaction(), [await anext(consumer)])
        await consumer.transaction().abort()
        with pytest.raises(AssignmentLost):
            await first.commit()
        with pytest.raises(InvalidArgument, match="has ended"):
            await first.commit()
        assert (await anext(consumer)).offset == 0
    with pytest.raises(InvalidArgument, match="auto_commit_s=None"):
        client.consumer("in", group="g").transaction()


@on_nodes(1)
async def test_a_commit_that_waits_for_a_failing_one_skips_no_outputs(cluster, client):
    async def delay(*args):
        command = args[2].commands[0] if args[1] == "Write" else None
        if command and command.revoke:
            await asyncio.sleep(1)
        elif command and command.transaction.parts and not failed:
            failed.append(command)
            await asyncio.sleep(0.1)
            raise OutcomeUnknown("no answer")
        return await call(*args)

    failed = []
    async with await prepare(client, records=2) as consumer:
        first = copy(consumer.transaction(), [await anext(consumer)])
        call, client._table_calls.call = client._table_calls.call, delay
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(first.commit(), 0.01)
        with pytest.raises(AssignmentLost):
            await copy(consumer.transaction(), [await anext(consumer)]).commit()
        await copy(consumer.transaction(), await consumer.getmany(5)).commit()
    assert await outputs(client) == ["0@0", "0@1"]
