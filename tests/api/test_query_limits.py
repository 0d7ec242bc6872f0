"""Queries that the client library would not send. They harm no other request in their call."""

import pytest

from quorumlog import InvalidArgument
from quorumlog.client.transport import LOG_SERVICE
from quorumlog.eventstore import NewEvent, Query
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from support.hooked_cluster import HookedCluster, client_of
from support.requests import batch
from support.virtual_time import simulated

LARGEST = 2**64 - 1
ALL = {"items": [{}]}
INVALID = [
    {"items": [{}] * 1001},
    {"items": [{"tags": [b"x"] * 4001}]},
    {"items": [{"types": [b"x" * 1025]}]},
    {"items": [{"key": b"x" * 1025}]},
    {"witness_keys": [b"a"]},
    {"witness_keys": [b"a"] * 50_001, "witness_offsets": [0] * 50_001},
]


async def calls_of(client):
    """For a store with one event."""
    store = client.event_store("t")
    await store.append("a", NewEvent(0, "noted"))

    def call(method, request):
        request.topic = "t"
        kind = getattr(pb, f"{method}Response")
        return client._leader_calls.call("t", 0, LOG_SERVICE + method, request, kind, 5)

    return store, call


def append_request(**fields):
    return pb.AppendKeyedRequest(batch=batch(b"raw"), **fields)


@simulated
async def test_a_query_over_a_limit_is_refused_and_stores_nothing():
    async with client_of(HookedCluster(nodes=1)) as client:
        store, call = await calls_of(client)
        for query in INVALID:
            with pytest.raises(InvalidArgument, match=r"at most|witness"):
                await call("ReadKey", pb.ReadKeyRequest(query=query))
        for query in [*INVALID, {"stop_offset": 1}]:
            with pytest.raises(InvalidArgument, match=r"at most|witness|stop_offset"):
                await call("AppendKeyed", append_request(unless=query))
        assert (await store.load(Query())).position == 0
        appends = [append_request(unless=INVALID[0]), append_request()]
        response = await call("AppendKeyedGroup", pb.AppendKeyedGroupRequest(appends=appends))
        assert [*response.responses] == [1]


@simulated
async def test_the_largest_numbers_are_answered():
    async with client_of(HookedCluster(nodes=1)) as client:
        _, call = await calls_of(client)
        for reverse in (False, True):
            for bounds, offsets in [
                ({"start_offset": LARGEST}, []),
                ({"start_offset": 5, "stop_offset": 0}, []),
                ({"stop_offset": LARGEST}, [0]),
                ({"witness_keys": [b"a", b""], "witness_offsets": [LARGEST] * 2}, [0]),
            ]:
                read = pb.ReadKeyRequest(query=ALL | bounds, reverse=reverse, max_records=2**32 - 1)
                (page,) = (await call("ReadKey", read)).pages
                assert (page.offsets, page.has_more) == (offsets, False)
        response = await call("AppendKeyed", append_request(unless=ALL | {"start_offset": LARGEST}))
        assert response.conflict.cause == "unreached"
