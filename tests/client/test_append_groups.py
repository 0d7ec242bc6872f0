"""Concurrent keyed appends of one client share calls, and still have results of their own."""

import asyncio
import random
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from quorumlog import ABSENT, AsyncClient, RecordData
from quorumlog.api.log_service import LogService
from quorumlog.errors import ConditionFailed, OutcomeUnknown, RecordIdReused, WrongExpectedOffset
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


@pytest.mark.parametrize("delay_s", [0.001, 0.004, 0.006, 0.008, 0.01, 0.012])
def test_a_group_is_appended_once_if_the_leader_fails(delay_s: float) -> None:
    async def test(cluster: MovingCluster, client: AsyncClient) -> None:
        leader, writers = await cluster.led(), start_writers(client)
        await asyncio.sleep(delay_s)
        cluster.crash(leader)
        assert [each.versions for each in await asyncio.gather(*writers)] == [(0,)] * WRITERS
        assert len(appended(cluster)) == WRITERS

    run(test)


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
