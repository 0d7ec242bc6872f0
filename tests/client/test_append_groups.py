"""Concurrent keyed appends of one client share calls, and still have results of their own."""

import asyncio
import random
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from quorumlog import ABSENT, AsyncClient, RecordData
from quorumlog.api.log_service import LogService
from quorumlog.errors import (
    ConditionFailed,
    OutcomeUnknown,
    RecordIdReused,
    StaleFencingToken,
    WrongExpectedOffset,
)
from quorumlog.log.key_index.runs.store import RunKeyStore
from quorumlog.log.key_index.store import DamagedIndex
from quorumlog.log.key_index.versions import RECORD_ID
from sim.process import Process
from support.moving_cluster import RECORDS, TOPIC, MovingCluster

WRITERS = 20


def run(test: Callable[[MovingCluster, AsyncClient], Coroutine[Any, Any, None]]) -> None:
    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start("n1", "n2", "n3")
        addresses, process = cluster.machines.servers, Process("client")
        async with cluster.fabric.new_client(addresses, process, random.Random(0), 5.0) as client:
            await client.alter_topic(TOPIC, config={"key_index": True})
            await client.append_keyed(TOPIC, [RecordData(b"first", b"first", {RECORD_ID: b"1"})])
            await test(cluster, client)

    MovingCluster(3).run(scenario)


def start_writers(client: AsyncClient) -> list[asyncio.Task[Any]]:
    keys = [b"key %d" % number for number in range(WRITERS)]
    appends = (client.append_keyed(TOPIC, [(key, key)], expected={key: ABSENT}) for key in keys)
    return [asyncio.ensure_future(append) for append in appends]


def appended(cluster: MovingCluster) -> list[bytes]:
    return cluster.checker.history(cluster.group).records[RECORDS + 1 :]


def test_appends_share_a_call_and_each_gets_its_own_result(monkeypatch: pytest.MonkeyPatch) -> None:
    sizes, answer = [], LogService.AppendKeyedGroup

    async def counted(service: LogService, request: Any, context: Any) -> Any:
        sizes.append(len(request.appends))
        return await answer(service, request, context)

    monkeypatch.setattr(LogService, "AppendKeyedGroup", counted)

    async def test(cluster: MovingCluster, client: AsyncClient) -> None:
        outcomes = await asyncio.gather(
            *start_writers(client),
            client.append_keyed(TOPIC, [(b"key 7", b"again")], expected={b"key 7": ABSENT}),
            client.append_keyed(TOPIC, [RecordData(b"other", b"first", {RECORD_ID: b"1"})]),
            client.append_keyed(TOPIC, [(b"late", b"late")], expected_end=0),
            return_exceptions=True,
        )
        refusals = [type(outcome) for outcome in outcomes[WRITERS:]]
        assert refusals == [ConditionFailed, RecordIdReused, WrongExpectedOffset]
        values = [appended(cluster)[each.offset - RECORDS - 1] for each in outcomes[:WRITERS]]
        assert values == [b"key %d" % number for number in range(WRITERS)]
        assert not any(each.is_duplicate for each in outcomes[:WRITERS])

    run(test)
    assert sizes == [WRITERS + 2]


@pytest.mark.long
@pytest.mark.parametrize("delay_s", [0.001, 0.004, 0.006, 0.008, 0.01, 0.012])
def test_a_group_is_appended_once_if_the_leader_fails(delay_s: float) -> None:
    async def test(cluster: MovingCluster, client: AsyncClient) -> None:
        leader, writers = await cluster.led(), start_writers(client)
        await asyncio.sleep(delay_s)
        cluster.crash(leader)
        assert [each.versions for each in await asyncio.gather(*writers)] == [(0,)] * WRITERS
        assert len(appended(cluster)) == WRITERS

    run(test)


@pytest.mark.long
def test_cancelled_appends_are_not_sent_and_the_rest_of_their_group_is() -> None:
    async def test(cluster: MovingCluster, client: AsyncClient) -> None:
        writers = start_writers(client)
        await asyncio.sleep(0.00001)
        # The second one was to send the group.
        for number in (1, 5):
            writers[number].cancel()
        await asyncio.wait(writers)
        kept = [b"key %d" % number for number in range(WRITERS) if number not in (1, 5)]
        assert sorted(appended(cluster)) == sorted(kept)

    run(test)


def test_all_appends_of_a_group_end_at_the_time_limit_without_a_majority() -> None:
    async def test(cluster: MovingCluster, client: AsyncClient) -> None:
        leader = await cluster.led()
        for node in cluster.nodes.values():
            if node is not leader:
                cluster.crash(node)
        async with asyncio.timeout(6.0):
            outcomes = await asyncio.gather(*start_writers(client), return_exceptions=True)
        assert {type(outcome) for outcome in outcomes} == {OutcomeUnknown}

    run(test)


def batches_of(cluster: MovingCluster) -> list[int]:
    committed = cluster.checker.history(cluster.group).committed
    return [batch.header.record_count for batch in committed if batch.header.record_count]


def test_independent_appends_share_a_batch_and_can_be_repeated_alone() -> None:
    async def test(cluster: MovingCluster, client: AsyncClient) -> None:
        def append(number: int) -> Any:
            key = b"key %d" % number
            records = [RecordData(key, key, {RECORD_ID: key}), RecordData(key + b" too", key)]
            return client.append_keyed(TOPIC, records, expected={key: ABSENT})

        results = await asyncio.gather(*map(append, range(WRITERS)))
        assert batches_of(cluster)[-2:] == [2, 2 * (WRITERS - 1)]
        for number, result in enumerate(results):
            assert appended(cluster)[result.offset - RECORDS - 1] == b"key %d" % number
            assert result.versions == (0, 1)
            assert await append(number) == result._replace(is_duplicate=True)

    run(test)


def test_an_append_sees_the_earlier_ones_of_its_group() -> None:
    async def test(cluster: MovingCluster, client: AsyncClient) -> None:
        *_, late = await asyncio.gather(
            *start_writers(client),
            client.append_keyed(TOPIC, [(b"own", b"own")], expected={b"key 7": ABSENT}),
            return_exceptions=True,
        )
        assert isinstance(late, ConditionFailed)

    run(test)


def test_a_stale_writer_does_not_join_the_batch_of_its_successor() -> None:
    async def test(cluster: MovingCluster, client: AsyncClient) -> None:
        tokens = {b"a": 2, b"b": 2, b"stale": 1, b"c": 2}
        appends = [
            client.append_keyed(TOPIC, [(key, key)], fencing_token=token)
            for key, token in tokens.items()
        ]
        outcomes = await asyncio.gather(*appends, return_exceptions=True)
        assert isinstance(outcomes[2], StaleFencingToken)
        assert appended(cluster) == [b"a", b"b", b"c"]

    run(test)


def test_a_read_rebuilds_a_damaged_index(monkeypatch: pytest.MonkeyPatch) -> None:
    def damaged(*arguments: object, **options: object) -> None:
        monkeypatch.undo()
        raise DamagedIndex("a wrong check value")

    async def test(cluster: MovingCluster, client: AsyncClient) -> None:
        assert await client.newest(TOPIC, b"first") is not None
        await asyncio.sleep(2)  # until the index has the record
        monkeypatch.setattr(RunKeyStore, "entries", damaged)
        await client.append_keyed(TOPIC, [(b"other", b"other")])
        assert [each.value async for each in client.read_key(TOPIC, b"first")] == [b"first"]
        assert RunKeyStore.entries is not damaged

    run(test)


def test_calls_move_to_streams_and_reads_see_each_change_of_their_key() -> None:
    async def test(cluster: MovingCluster, client: AsyncClient) -> None:
        async def versions(key: bytes) -> list[int]:
            return [record.version async for record in client.read_key(TOPIC, key)]

        for version in range(6):
            if version == 2:
                opened = cluster.fabric.opened
            await client.append_keyed(TOPIC, [(b"key", b"value %d" % version)])
            assert await versions(b"first") == [0]
            assert await versions(b"key") == list(range(version + 1))
        assert cluster.fabric.opened == opened
        await client.truncate_key(TOPIC, b"key", 4)
        assert await versions(b"key") == [4, 5]

        cluster.fabric.reset_all()
        await asyncio.sleep(1)
        # Without an id, a request on the broken stream would leave this in doubt.
        with pytest.raises(WrongExpectedOffset):
            await client.append_keyed(TOPIC, [b"no key"], expected_end=0)

    run(test)
