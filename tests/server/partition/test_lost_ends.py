"""`log repair` has replaced the end of a transaction in an only replica by an empty batch."""

import pytest

from quorumlog.log.format.batch import Kind, iterate_batches
from quorumlog.log.format.records import decode_records
from quorumlog.log.format.transaction_end import Outcome
from quorumlog.protocol._pb import table_pb2 as pb
from quorumlog.server.partition.machine import PartitionMachine
from quorumlog.server.partition.transaction_outcomes import TransactionOutcomes
from quorumlog.server.partition.transactions import EarlierTransactionOpen
from quorumlog.server.transactions.ends import Ends
from support.brokers import Brokers
from support.partition_transactions import Writer
from support.virtual_time import simulated

COMMIT, ABORT = Outcome.COMMIT, Outcome.ABORT


async def restart_without(brokers, writer, lost):
    """Give the partition the state that it would have after a replay without the ``lost`` ends."""
    led, bodies = brokers.broker.led("t", 0), [end.encode()[:-8] for end in lost]
    log, replayed = led.replica.log, PartitionMachine()
    for batch in log.batches(log.start_index):
        if bytes(batch.body[:-8]) not in bodies:
            replayed.apply(batch)
    writer.transactions.leadership_lost()
    led.machine.restore(replayed.snapshot())


async def deliver(brokers, writer, after_revision, revision, *, is_commit):
    """Send an end as the coordinator and the sweep do."""
    message = pb.TargetEnds(raft_group=brokers.broker.led("t", 0).group)
    message.ends.add(
        producer_id=writer.producer_id,
        is_commit=is_commit,
        after_revision=after_revision,
        revision=revision,
    )
    await Ends(brokers.broker, brokers.broker.tables, None, None)._receive(message)


async def commit(brokers, writer):
    after_revision = writer.after_revision
    await deliver(brokers, writer, after_revision, writer.decide(COMMIT).revision, is_commit=True)


async def sweep(brokers, writer):
    [held] = writer.transactions.open
    await deliver(brokers, writer, held.after_revision, held.after_revision + 1, is_commit=False)


async def readable(brokers):
    fetch = await brokers.broker.fetch("t", 0, 0, 1 << 20, 0)
    batches = [each for each in iterate_batches(fetch.data) if each.header.kind is Kind.RECORDS]
    return [record.value for it in batches for record in decode_records(it.header, it.body)]


async def transaction(writer, value, outcome):
    await writer.send(value)
    return await writer.end(outcome)


@simulated
async def test_the_next_transaction_waits_for_the_sweep():
    async with Brokers("a") as brokers:
        await brokers.create("t")
        writer = Writer(brokers.broker, 1)
        await restart_without(brokers, writer, [await transaction(writer, b"aborted", ABORT)])
        with pytest.raises(EarlierTransactionOpen):
            await writer.send(b"next")
        await sweep(brokers, writer)
        await writer.send(b"next")
        await commit(brokers, writer)
        assert await readable(brokers) == [b"next"]


@pytest.mark.parametrize("has_records", [False, True])
@simulated
async def test_the_commit_of_a_later_transaction_shows_no_aborted_record(has_records):
    async with Brokers("a") as brokers:
        await brokers.create("t")
        writer = Writer(brokers.broker, 1)
        lost = await transaction(writer, b"aborted", ABORT)
        if has_records:
            await writer.send(b"cannot be told from the aborted one")
        await restart_without(brokers, writer, [lost])
        await commit(brokers, writer)
        assert (await readable(brokers), writer.transactions.open) == ([], [])


@pytest.mark.parametrize("continues", [False, True])
@pytest.mark.parametrize("second", [COMMIT, ABORT])
@simulated
async def test_the_transactions_after_a_lost_end_keep_their_outcomes(second, continues):
    async with Brokers("a") as brokers:
        await brokers.create("t")
        writer = Writer(brokers.broker, 1)
        lost = [await transaction(writer, b"aborted", ABORT)]
        await transaction(writer, b"second", second)
        lost.append(await transaction(writer, b"aborted too", ABORT))
        await transaction(writer, b"fourth", COMMIT)
        await writer.send(b"open")
        await restart_without(brokers, writer, lost)
        assert await readable(brokers) == []
        expected = [b"second", b"fourth"] if second is COMMIT else [b"fourth"]
        if continues:
            await writer.send(b"more")
            await commit(brokers, writer)
            expected += [b"open", b"more"]
        else:
            await sweep(brokers, writer)
        assert await readable(brokers) == expected


@pytest.mark.parametrize("has_open_batch", [False, True])
@simulated
async def test_readers_of_files_get_the_commits_between_a_lost_end_and_a_start_command(
    has_open_batch,
):
    async with Brokers("a") as brokers:
        await brokers.create("t")
        writer = Writer(brokers.broker, 1)
        lost = await transaction(writer, b"aborted", ABORT)
        await transaction(writer, b"committed", COMMIT)
        if has_open_batch:
            await writer.send(b"open")
        await restart_without(brokers, writer, [lost])
        led = brokers.broker.led("t", 0)
        await led.append(led.machine.start_draft(0, free_index=0))
        await sweep(brokers, writer)

        batches = led.replica.log.batches(led.replica.log.start_index)
        kept = [each for each in batches if bytes(each.body[:-8]) != lost.encode()[:-8]]
        outcomes = TransactionOutcomes(kept)
        in_files = [
            record.value
            for each in kept
            if each.header.kind is Kind.RECORDS and outcomes.is_committed(each.header)
            for record in decode_records(each.header, each.body)
        ]
        assert in_files == await readable(brokers) == [b"committed"]
