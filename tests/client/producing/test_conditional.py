"""``append_at``: appends only if the partition ends at a given offset."""

import pytest

from quorumlog.errors import (
    InvalidArgument,
    NotLeader,
    OutcomeUnknown,
    Unavailable,
    WrongExpectedOffset,
)
from support.hooked_cluster import HookedCluster, client_of
from support.virtual_time import simulated


@simulated
async def test_append_at_succeeds_only_at_the_end_of_the_partition() -> None:
    cluster = HookedCluster(nodes=1)
    partition = cluster.add_topic("t")[0]
    async with client_of(cluster) as client, client_of(cluster) as other:
        assert (await client.append_at("t", 0, 0, [b"a", b"b"])).offset == 0
        assert (await other.append_at("t", 0, 2, [b"c"])).offset == 2
        with pytest.raises(WrongExpectedOffset) as caught:
            await client.append_at("t", 0, 2, [b"late"])
        assert (caught.value.expected, caught.value.end) == (2, 3)
        assert (await client.append_at("t", 0, 3, [b"d"])).offset == 3
    assert partition.end_offset == 4


@pytest.mark.parametrize("is_done", [True, False])
@simulated
async def test_append_at_succeeds_once_if_its_response_is_lost(is_done: bool) -> None:
    cluster = HookedCluster()
    partition = cluster.add_topic("t")[0]
    async with client_of(cluster) as client:
        cluster.fail("ProduceAt", OutcomeUnknown("lost"), is_done=is_done)
        assert (await client.append_at("t", 0, 0, [b"a"])).offset == 0
        cluster.elect(partition, "node2:7400")
        cluster.fail("ProduceAt", NotLeader())
        assert (await client.append_at("t", 0, 1, [b"b"])).offset == 1
    assert partition.end_offset == 2


@simulated
async def test_append_at_beyond_the_end_is_refused_without_a_request() -> None:
    cluster = HookedCluster(nodes=1)
    partition = cluster.add_topic("t")[0]
    async with client_of(cluster) as client:
        requests = cluster.record("ProduceAt")
        with pytest.raises(WrongExpectedOffset) as caught:
            await client.append_at("t", 0, 1, [b"early"])
        assert (caught.value.expected, caught.value.end) == (1, 0)
        assert requests == []
    assert partition.end_offset == 0


@simulated
async def test_append_at_without_a_response_is_outcome_unknown() -> None:
    cluster = HookedCluster()
    partition = cluster.add_topic("t")[0]
    async with client_of(cluster, request_timeout_s=1.0) as client:
        await client.append_at("t", 0, 0, [b"a"])
        lost = cluster.fail("ProduceAt", OutcomeUnknown("lost"), is_done=True)

        def refuse_retries(address: str, request: object) -> None:
            if not lost.times:
                raise Unavailable("busy")

        busy = cluster.intercept("ProduceAt", before=refuse_retries)
        with pytest.raises(OutcomeUnknown):
            await client.append_at("t", 0, 1, [b"b"])
        busy.times = 0
        with pytest.raises(WrongExpectedOffset):
            await client.append_at("t", 0, 1, [b"c"])
        assert (await client.append_at("t", 0, 2, [b"c"])).offset == 2
    assert partition.end_offset == 3


@simulated
async def test_append_at_refuses_invalid_arguments() -> None:
    cluster = HookedCluster(nodes=1)
    cluster.add_topic("t")
    async with client_of(cluster) as client:
        for offset, records in ((-1, [b"a"]), (True, [b"a"]), (1 << 63, [b"a"]), (0, [])):
            with pytest.raises(InvalidArgument):
                await client.append_at("t", 0, offset, records)
