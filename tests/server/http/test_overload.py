"""Requests wait while the node is overloaded, or get a 503 before their body is parsed."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from quorumlog._base.runtime.admission import AdmissionControl
from quorumlog.server.http import turns
from quorumlog.server.metadata.capacity import PartitionCapacity
from support.full_nodes import without_room
from support.http_calls import Api
from support.scrapes import get, node_in
from support.waiting import until

CONNECTIONS, REQUESTS, LONG_WAITS = 16, 14, 12
APPEND = "POST /topics/t/records"


def limit_waits(monkeypatch, limit_s):
    monkeypatch.setattr(AdmissionControl.wait, "__defaults__", (limit_s,))


@pytest.fixture
async def node(tmp_path, monkeypatch):
    monkeypatch.setattr(PartitionCapacity, "http_connections", CONNECTIONS)
    limit_waits(monkeypatch, 600)
    async with node_in(tmp_path) as node:
        await Api(node.http_address)("PUT /topics/t")
        await Api(node.http_address)("GET /topics/t/records")
        yield node


@pytest.fixture
def api(node):
    return Api(node.http_address)


@pytest.fixture
def control(node):
    return node._broker.admission


def check_refused(answer):
    status, headers, body = answer
    assert (status, headers["retry-after"], body["error"]) == (503, "1", "OVERLOADED")


async def test_requests_wait_up_to_a_limit_that_leaves_room_for_probes(node, api, control):
    async with without_room(control):
        appends = asyncio.gather(*(api(APPEND, b"x") for _ in range(REQUESTS)))
        await until(lambda: control.waiting == REQUESTS)
        check_refused(await api.send("PUT /topics/new", b"no JSON"))
        assert (await get(node.http_address, "/livez"))[0] == 200
    await appends
    assert len((await api("GET /topics/t/records"))["records"]) == REQUESTS


async def test_a_request_that_has_waited_too_long_is_refused_unparsed(api, control, monkeypatch):
    limit_waits(monkeypatch, 0.001)
    async with without_room(control):
        for _ in range(REQUESTS + 1):
            check_refused(await api.send("PUT /topics/new", b"no JSON"))
    limit_waits(monkeypatch, 600)
    assert (await api.error("PUT /topics/new", b"no JSON"))[0] == 400


async def test_nothing_is_done_for_callers_that_leave_while_they_wait(
    node, api, control, monkeypatch
):
    monkeypatch.setattr(turns, "ROOM_WAIT_S", 600)
    server = node._metrics.http
    await until(lambda: not server.connections)
    async with without_room(control):
        appends = [asyncio.create_task(api(APPEND, b"x")) for _ in range(CONNECTIONS)]
        await until(lambda: (control.waiting, server.connections) == (REQUESTS, CONNECTIONS))
        await until(lambda: not any(each.waiting_since_s for each in server._connections))
        for append in appends:
            append.cancel()
        await until(lambda: all(each.has_caller_ended() for each in server._connections))
    await until(lambda: not server.connections)
    assert (await api("GET /topics/t/records"))["records"] == []


async def test_streams_and_long_polls_leave_room_for_the_append_that_they_wait_for(api):
    streams = CONNECTIONS // 2
    async with AsyncExitStack() as stack:
        for _ in range(streams):
            stream = await stack.enter_async_context(api.open("GET /topics/t/follow"))
        polls = [
            asyncio.create_task(api.send("GET /topics/t/records?wait_s=30"))
            for _ in range(LONG_WAITS - streams + 1)
        ]
        (surplus,), waiting = await asyncio.wait(polls, return_when="FIRST_COMPLETED")
        check_refused(surplus.result())
        await api(APPEND, b"x")
        assert (await stream.event()).data["value"] == "x"
        for poll in waiting:
            assert len((await poll).body["records"]) == 1
