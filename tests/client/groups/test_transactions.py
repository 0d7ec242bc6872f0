"""Outputs that are committed together with the positions of a group."""

import asyncio
from contextlib import suppress
from contextvars import Context

import pytest

import quorumlog
from quorumlog import AssignmentLost, InvalidArgument, OutcomeUnknown, Reject, UnknownTopic
from support.coordinators import on_nodes
from support.group_members import Reader, fill, in_process, positions, records_of, send
from support.waiting import until


async def prepare(client, partitions=1, records=3):
    await fill(client, "in", partitions, records)
    await fill(client, "out", 2)
    return client.consumer("in", group="g", auto_commit_s=None)


def copy(consumer, records):
    transaction = consumer.transaction(records)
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
            async with copy(consumer, await consumer.getmany(5, max_records=2)) as transaction:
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
        consumer = own.consumer("in", group="g", auto_commit_s=None, ttl_s=1)
        begun.append(copy(consumer, await consumer.getmany(5)))

    begun, successor = [], await prepare(client)
    async with in_process(cluster, begin):
        await until(lambda: begun)
        await send(client, "out", [b"plain"])
        assert await outputs(client) == ["plain"]
    async with successor:
        await copy(successor, await successor.getmany(5)).commit()
    assert await outputs(client) == ["0@0", "0@1", "0@2", "plain"]


@on_nodes(1)
async def test_an_abort_delivers_the_inputs_again_and_disturbs_no_other_member(cluster, client):
    async def fail():
        async with copy(consumer, await consumer.getmany(5)):
            raise KeyError

    async with await prepare(client, 2) as consumer, Reader(client) as other:
        await until(lambda: other.count == 1)
        await copy(consumer, [await anext(consumer)]).commit()
        with pytest.raises(KeyError):
            await fail()
        await copy(consumer, [await anext(consumer)]).abort()
        await copy(consumer, await consumer.getmany(5)).commit()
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
            await copy(consumer, [await anext(consumer)]).append("no", b"").commit()
        large = copy(consumer, [await anext(consumer)])
        for _ in range(3):
            large.append("out", bytes(800_000))
        with pytest.raises(InvalidArgument, match="limit"):
            await large.commit()
        call, client._table_calls.call = client._table_calls.call, lose_response
        with pytest.raises(OutcomeUnknown):
            await copy(consumer, [await anext(consumer)]).commit()
        client._table_calls.call = call
        await copy(consumer, await consumer.getmany(5)).commit()
    assert await outputs(client) == ["0@0", "0@1", "0@2"]


@on_nodes(1)
async def test_no_outputs_are_written_for_inputs_whose_partition_was_revoked(cluster, client):
    async with await prepare(client, 2, 1) as consumer:
        records = [await anext(consumer), await anext(consumer)]
        async with Reader(client, auto_commit_s=None) as other:
            await consumer.getmany(1)
            with pytest.raises(AssignmentLost):
                await copy(consumer, records).commit()
            await copy(consumer, await consumer.getmany(5)).commit()
            assert (await outputs(client), other.seen) == (["0@0"], [("in", 1, 0)])


@on_nodes(1)
async def test_members_that_read_inside_their_transactions_are_not_fenced(cluster, client):
    class Copier(Reader):
        async def read(self):
            while True:
                async with self.consumer.transaction() as transaction:
                    for record in await self.consumer.getmany(0.5, max_records=1):
                        transaction.append("out", record.value)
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
        first = copy(consumer, [await anext(consumer)])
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
        first = copy(consumer, [await anext(consumer)])
        call, client._table_calls.call = client._table_calls.call, delay
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(first.commit(), 0.01)
        with pytest.raises(AssignmentLost):
            await copy(consumer, [await anext(consumer)]).commit()
        await copy(consumer, await consumer.getmany(5)).commit()
    assert await outputs(client) == ["0@0", "0@1"]


def names(partitions, count):
    return sorted(f"{at}@{offset}" for at in range(partitions) for offset in range(count))


async def read(consumer, count):
    return [await anext(consumer) for _ in range(count)]


@on_nodes(1)
async def test_a_transaction_commits_only_the_records_that_it_names(cluster, client):
    async with await prepare(client, 2) as consumer:
        records = sorted(await read(consumer, 6), key=lambda each: each.partition)
        await consumer.transaction(records[0]).commit()
        assert await positions(client) == [1, 0]
        await consumer.transaction([records[4], records[1], records[3]]).commit()
        assert await positions(client) == [2, 2]
        await consumer.transaction([]).append("out", b"alone").commit()
        assert (await positions(client), await outputs(client)) == ([2, 2], ["alone"])


@on_nodes(1)
async def test_a_transaction_can_name_a_batch_or_its_records(cluster, client):
    async with await prepare(client) as consumer:
        await consumer.transaction(await consumer.next_batch()).commit()
        await send(client, "in", [b"", b""])
        for record in await consumer.next_batch():
            await consumer.transaction(record).commit()
            assert await positions(client) == [record.offset + 1]


@pytest.mark.parametrize("count", [2, 3])
@on_nodes(1)
async def test_a_transaction_without_names_is_refused_for_several_records(cluster, client, count):
    async with await prepare(client, 2, 2) as consumer:
        await read(consumer, count)
        with pytest.raises(InvalidArgument, match=r"consumer\.transaction\(record\)"):
            await consumer.transaction().append("out", b"refused").commit()
        async with consumer.transaction() as later:  # for a record that will come again
            later.append("out", b"twice")
        assert not later.is_committed
        assert (await positions(client), await outputs(client)) == ([0, 0], [])


@pytest.mark.parametrize("failure", ["before the block", "in the block", "abort", "commit"])
@on_nodes(1)
async def test_a_loop_that_goes_on_after_a_failure_writes_each_output_once(
    cluster, client, failure
):
    async def handle(record):
        fault = faults.pop((record.partition, record.offset), None)
        if fault == "before the block":
            raise KeyError
        async with copy(consumer, [record]) as transaction:
            if fault == "in the block":
                raise KeyError
            if fault == "abort":
                await transaction.abort()
            if fault == "commit":
                transaction.append("missing", b"")

    faults = {(0, 1): failure}
    async with await prepare(client, 2, 4) as consumer:
        while records := await consumer.getmany(5):
            for record in records:
                with suppress(KeyError, InvalidArgument, UnknownTopic):
                    await handle(record)
    assert (await outputs(client), await positions(client)) == (names(2, 4), [4, 4])


@on_nodes(1)
async def test_a_transaction_passes_no_record_without_a_commit(cluster, client):
    async with await prepare(client) as consumer:
        records = await read(consumer, 3)
        with pytest.raises(InvalidArgument, match=r"earlier record in/0@1.* in order.* one trans"):
            await copy(consumer, records[::2]).commit()
        records = await read(consumer, 3)
        await consumer.commit(records[0])
        await copy(consumer, records[1:2]).commit()
        with pytest.raises(InvalidArgument, match="in/0@1 is committed already"):
            await copy(consumer, records[1:]).commit()
    assert (await outputs(client), await positions(client)) == (["0@1"], [2])


@on_nodes(1)
async def test_a_transaction_follows_a_seek(cluster, client):
    async with await prepare(client, records=6) as consumer:
        await copy(consumer, await read(consumer, 1)).commit()
        await consumer.seek(0, 4)
        await copy(consumer, await read(consumer, 1)).commit()
        await consumer.seek(0, 2)
        await copy(consumer, await read(consumer, 1)).commit()
    assert (await outputs(client), await positions(client)) == (["0@0", "0@2", "0@4"], [3])


@pytest.mark.parametrize("failure", ["raise", "abort", "forget"])
@pytest.mark.parametrize("batch_size", [None, 3])
@on_nodes(1)
async def test_a_transaction_that_a_handler_does_not_commit_fails_its_call(
    cluster, client, failure, batch_size
):
    async def handle(given):
        records = given if batch_size else [given]
        transaction = copy(consumer, records)
        if not (faults and any(each.offset == 4 for each in records)):
            await transaction.commit()
        elif (fault := faults.pop()) == "abort":
            await transaction.abort()
        elif fault == "raise":
            with suppress(KeyError):
                async with transaction:
                    raise KeyError

    faults = [failure] * 2
    await prepare(client, records=6)
    async with client.consumer("in", group="g", follow=False) as consumer:
        with pytest.raises(KeyError if failure == "raise" else InvalidArgument):
            await consumer.work(handle, batch_size=batch_size)
        assert await positions(client) == [3 if batch_size else 4]
        await consumer.work(handle, batch_size=batch_size, max_attempts=2)
    assert await outputs(client) == names(1, 6)


@on_nodes(1)
async def test_a_handler_can_commit_another_transaction_after_an_abort(cluster, client):
    async def handle(record):
        await copy(consumer, [record]).abort()
        await consumer.transaction().append("out", b"second").commit()

    await prepare(client)
    async with client.consumer("in", group="g", follow=False) as consumer:
        await consumer.work(handle)
    assert (await outputs(client), await positions(client)) == (["second"] * 3, [3])


@pytest.mark.parametrize("catches", [False, True])
@on_nodes(1)
async def test_a_batch_can_have_a_transaction_for_each_record(cluster, client, catches):
    async def handle(records):
        for record in records:
            with suppress(*[Reject] * catches):
                async with copy(consumer, [record]):
                    if record.offset == 2:
                        raise Reject

    await prepare(client, records=6)
    async with client.consumer("in", group="g", follow=False) as consumer:
        with pytest.raises(Reject):
            await consumer.work(handle, batch_size=3)
        assert (await outputs(client), await positions(client)) == (names(1, 2), [2])
        await consumer.seek(0, 1)
        await consumer.work(handle, batch_size=5, dead_letter_topic="dead")
    assert await outputs(client) == ["0@0", "0@1", "0@1", "0@3", "0@4", "0@5"]
    assert [each.value for each in await records_of(client, "dead")] == [b"2"]


@pytest.mark.parametrize("mistake", ["second transaction", "omitted record", "no context"])
@on_nodes(1)
async def test_a_refused_transaction_of_a_batch_leaves_it_uncommitted(cluster, client, mistake):
    async def handle(records):
        with suppress(InvalidArgument):
            if mistake == "second transaction":
                for record in records:
                    await consumer.transaction().append("out", record.value).commit()
            elif mistake == "omitted record":
                await copy(consumer, records[1:]).commit()
            else:
                await asyncio.create_task(abort(), context=Context())

    async def abort():
        await consumer.transaction().abort()

    await prepare(client)
    async with client.consumer("in", group="g", follow=False) as consumer:
        with pytest.raises(InvalidArgument, match="transaction"):
            await consumer.work(handle, batch_size=3)
    assert await positions(client) == [0]


@pytest.mark.parametrize("in_work", [False, True])
def test_a_synchronous_program_that_catches_an_abort_writes_each_output_once(in_work):
    def handle(record):
        with suppress(KeyError), consumer.transaction(record) as transaction:
            transaction.append("out", record.value)
            if faults.pop(record.offset, False):
                raise KeyError

    faults, values = {2: True}, [b"%d" % each for each in range(5)]
    with quorumlog.connect("memory:") as client:
        for topic in "in", "out":
            client.create_topic(topic)
        with client.producer("in") as producer:
            producer.send_many(values)
        with client.consumer("in", group="g", auto_commit_s=None, follow=False) as consumer:
            if in_work:
                consumer.work(handle, max_attempts=2, retry_delay_s=0.01)
            while not consumer.is_stopped:
                for record in consumer.getmany(60):
                    handle(record)
        with client.consumer("out", follow=False) as copies:
            assert ([each.value for each in copies], faults) == (values, {})


@pytest.mark.parametrize("read_count", [1, 4])
@on_nodes(1)
async def test_offsets_that_compaction_has_removed_are_no_omitted_records(
    cluster, client, read_count
):
    config = {"min_compaction_lag_ms": 0, "max_compaction_lag_ms": 1}
    await fill(client, "in", 1, cleanup="compact", config=config)
    kept = [3, 4, 8, 31, 39, 40, 77, 99]
    for first in range(0, 100, 10):
        keys = [b"%d" % (at if at in kept else 99) for at in range(first, first + 10)]
        await send(client, "in", [(key, b"") for key in keys])
    await asyncio.sleep(60)
    assert [each.offset for each in await records_of(client, "in")] == kept
    async with client.consumer("in", group="g", auto_commit_s=None) as consumer:
        records = [each for each in await read(consumer, 4) if each.offset != 8]
        with pytest.raises(InvalidArgument, match="earlier record in/0@8"):
            await consumer.transaction(records).commit()
        for _ in range(len(kept) // read_count):
            for record in await read(consumer, read_count):
                await consumer.transaction(record if read_count > 1 else None).commit()
        assert await positions(client) == [100]
