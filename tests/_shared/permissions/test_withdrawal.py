"""A call ends when its caller loses the permission, and the other calls continue."""

import asyncio

import grpc
import pytest
from structlog.testing import capture_logs

from quorumlog import AsyncClient, PermissionDenied, Rule, Unauthenticated, Unavailable
from quorumlog._shared.net.channels import open_channel
from quorumlog._shared.net.rpc_status import error_from_rpc
from quorumlog._shared.permissions.tokens import bearer
from quorumlog.eventstore import NewEvent
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol._pb.plain_pb2 import ReadRequest
from quorumlog.server.access import gate as gates
from quorumlog.server.access.call_rules import RULES
from quorumlog.testing import MemoryNode
from support.permissions import token_for, token_settings, turn_on
from support.plain_calls import PlainCalls, reason_of
from support.thorough import share
from support.waiting import until
from tools.permissions_page import examples


@pytest.fixture
async def node(tmp_path):
    async with MemoryNode(**token_settings(tmp_path)) as started:
        yield started


@pytest.fixture
async def operator(node):
    async with AsyncClient(node.address, token=node.token) as client:
        await client.create_topic("T")
        yield client


@pytest.fixture
async def channel(node):
    async with open_channel(node.address) as opened:
        yield opened


async def end_of(channel, method, request, token):
    """Return the error that ends a call which stays open after its request."""
    call = channel.stream_stream(method)(metadata=bearer(token))
    await call.write(request.SerializeToString())
    try:
        while await call.read() is not grpc.aio.EOF:
            pass
    except grpc.aio.AioRpcError as error:
        return error_from_rpc(error)
    raise AssertionError(f"{method} has ended without an error")


async def open_waiting_calls(node, operator, channel, token):
    """Return a task with :func:`end_of` for each method that waits."""
    await operator.create_topic("default")
    await operator.table("X").put("key", b"value")
    lease = await operator.table("quorumlog-queue.G").lease(60)
    fields = {"follow": True, "max_wait_ms": 30_000, "wait_ms": 30_000, "lock": "free"}
    tasks, observers = [], node._node._gate._observers
    before = len(observers)
    for method, _, descriptor, request, _ in examples():
        if RULES[method].waits:
            filled = request.consume if descriptor.name == "Tail" else request
            for name in fields.keys() & filled.DESCRIPTOR.fields_by_name:
                setattr(filled, name, fields[name])
            if "start" in filled.DESCRIPTOR.fields_by_name:
                filled.start.offset = 0
            if descriptor.name == "Receive":
                request.lease, request.sequence = lease.id, 1
            if descriptor.name in ("JoinGroup", "ReadEvents"):
                continue  # they make further calls, and have a test of their own
            tasks.append(asyncio.create_task(end_of(channel, method, request, token)))
    await until(lambda: len(observers) == before + len(tasks) or any(t.done() for t in tasks))
    assert [task.result() for task in tasks if task.done()] == []
    return tasks


@pytest.mark.long
@pytest.mark.parametrize("how", share(["remove", "deny", "revoke", "enable", "expire"], every=2))
async def test_every_waiting_call_ends(node, operator, channel, how, monkeypatch):
    await turn_on(operator)
    rule = Rule("app", "all", "*")
    await operator.permissions.add(rule)
    token = await operator.permissions.create_token("app", ttl_s=1000)
    if how == "enable":
        await operator.permissions.disable()
        await operator.permissions.remove(rule)
    monkeypatch.setattr(gates, "_EXPIRY_CHECK_S", 0.01)
    tasks = await open_waiting_calls(node, operator, channel, token)
    await operator.permissions.add(Rule("other", "read", "topic:T"))
    assert not any(task.done() for task in tasks)
    match how:
        case "remove":
            await operator.permissions.remove(rule)
        case "deny":
            await operator.permissions.add(Rule("*", "read", "*", "deny"))
        case "revoke":
            await operator.permissions.revoke_token("app")
        case "enable":
            await operator.permissions.enable()
        case _:
            gate = node._node._gate
            later_ms = gate.clock.wall_ms() + 1_000_000
            monkeypatch.setattr(gate.clock, "wall_ms", lambda: later_ms)
    text = {"revoke": "was revoked", "expire": "token app of app has expired"}.get(how)
    for error in await asyncio.gather(*tasks):
        assert type(error) is (Unauthenticated if text else PermissionDenied)
        assert (text or "app may not read") in str(error)


async def test_a_shared_read_continues_without_the_call_that_has_begun_it(node, operator, channel):
    async def next_offset(call):
        (delivery,) = pb.TailResponse.FromString(await call.read()).deliveries
        return pb.FetchResponse.FromString(delivery.response).next_offset

    await turn_on(operator)
    consume = pb.ConsumeRequest(topic="T", start=pb.Start(offset=0), follow=True)
    calls = []
    async with operator.producer("T") as producer:
        await producer.send(b"a")
        for name in ("first", "second"):
            token = await token_for(operator, name, ("read", "topic:T"))
            call = channel.stream_stream("/quorumlog.v1.Log/Tail")(metadata=bearer(token))
            await call.write(pb.TailRequest(id=1, consume=consume).SerializeToString())
            assert await next_offset(call) == 1
            calls.append(call)
        await operator.permissions.revoke_token("first")
        await producer.send(b"b")
    assert await next_offset(calls[1]) == 2
    with pytest.raises(grpc.aio.AioRpcError) as raised:
        await calls[0].read()
    assert type(error_from_rpc(raised.value)) is Unauthenticated


@pytest.mark.slow
async def test_an_idle_stream_of_writes_ends_without_denying_its_earlier_requests(
    node, operator, channel
):
    await turn_on(operator)
    token = await token_for(operator, "app", ("write", "topic:T"))
    method = "/quorumlog.v1.Log/ProduceStream"
    ended = asyncio.create_task(end_of(channel, method, pb.ProduceRequest(topic="T"), token))
    await until(lambda: node._node._gate._observers)
    await operator.permissions.revoke_token("app")
    error = await ended
    assert (type(error), "was revoked" in str(error)) == (Unavailable, True)


@pytest.mark.slow
async def test_streams_on_the_stream_port_are_checked_for_each_request(node, operator):
    await turn_on(operator)
    await operator.create_topic("kept")
    await operator.table("X").put("key", b"value")
    lost = Rule("app", "all", "topic:T"), Rule("app", "all", "table:X")
    await operator.permissions.add(*lost)
    token = await token_for(operator, "app", ("describe", "*"), ("all", "topic:kept"))
    async with (
        AsyncClient(node.address, token=token) as client,
        client.consumer("T") as reader,
        client.consumer("kept") as other_reader,
    ):
        producer, other, table = client.producer("T"), client.producer("kept"), client.table("X")

        async def work():
            await asyncio.gather(producer.send(b"value"), other.send(b"value"))
            await asyncio.gather(anext(reader), anext(other_reader))
            await table.put("key", b"value")
            await table.get("key")
            return sum(each["event"] == "stream_switched" for each in logs) == 4

        with capture_logs() as logs:
            await until(work)
        await operator.permissions.remove(*lost)
        for call in (producer.send(b""), anext(reader), table.get("key"), table.put("key", b"")):
            with pytest.raises(PermissionDenied, match="app may not"):
                await call
        sent = await other.send(b"after")
        assert (await anext(other_reader)).offset == sent.offset


async def test_streams_of_keyed_calls_are_checked_for_each_request(node, operator):
    await turn_on(operator)
    await operator.event_store("S").append("a", NewEvent(0, "noted"))
    rule = Rule("app", "all", "topic:S")
    await operator.permissions.add(rule)
    token = await token_for(operator, "app", ("describe", "*"))
    async with AsyncClient(node.address, token=token) as client:
        store = client.event_store("S")

        def calls():
            return store.load("a"), *(store.append(it, NewEvent(0, "noted")) for it in "abc")

        streams = node._node._gate._observers
        before = len(streams)
        for _ in range(2):
            await asyncio.gather(*calls())
        assert len(streams) == before + 3
        await operator.permissions.remove(rule)
        outcomes = await asyncio.gather(*calls(), return_exceptions=True)
    assert [type(each) for each in outcomes] == [PermissionDenied] * 4
    assert len(await operator.event_store("S").load("b")) == 2


async def test_a_read_that_waits_for_its_topic_does_not_get_a_table(node, operator, channel):
    await turn_on(operator)
    token = await token_for(operator, "app", ("read", "topic:*"))
    request = ReadRequest(topic="later", follow=True)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("quorumlog.api.records_service._NEW_TOPIC_S", 30.0)
        ended = asyncio.create_task(end_of(channel, "/quorumlog.v1.Records/Read", request, token))
        await until(lambda: node._node._gate._observers)
    await operator.table("later").put("key", b"value")
    assert "app may not read table:later" in str(await ended)


@pytest.mark.slow
async def test_what_a_node_remembers_of_its_callers_is_limited(node, operator, monkeypatch):
    await turn_on(operator)
    monkeypatch.setattr(gates, "MAX_REMEMBERED", 5)
    token = await token_for(operator, "app", ("read", "table:*"))
    async with AsyncClient(node.address, token=token) as client:
        for number in range(20):
            assert await client.table(f"table-{number}").get("key") is None
            permits = node._node._gate.permits
            assert all(len(permits) + len(each.allowed) <= 7 for each in permits.values())


async def test_an_idle_subscription_to_a_stream_ends(node, operator):
    await turn_on(operator)
    await operator.event_store("S").append("other", NewEvent(0, "noted"))
    machines = node._node._broker._controller.partitions
    rule = Rule("app", "read", "topic:S")
    await operator.permissions.add(rule, Rule("app", "describe", "topic:S"))
    async with AsyncClient(
        node.address, token=await operator.permissions.create_token("app")
    ) as app:
        subscription = app.event_store("S").subscribe(stream="a")
        await anext(subscription)
        with pytest.raises(TimeoutError):
            await subscription.next_batch(0)
        waiting = asyncio.ensure_future(anext(subscription))
        await until(lambda: any(each.selections.selectors for each in machines.values()))
        await operator.permissions.remove(rule)
        with pytest.raises(PermissionDenied, match="app may not read"):
            await waiting


@pytest.mark.long
async def test_the_streams_of_the_gateway_act_for_their_caller_and_end(operator, channel):
    await turn_on(operator)
    await operator.event_store("S").append("a", NewEvent(0, "noted"))
    await operator.create_topic("T.Q.dead-letters")
    token = await token_for(operator, "app", ("read", "topic:*"), ("all", "group:*"))
    calls = PlainCalls(channel, bearer(token))
    # The node would be allowed to create this store.
    assert await reason_of(calls("ReadStream", topic="new", stream="a")) == "PERMISSION_DENIED"
    members = await calls.join("T", "G"), await calls.join("T", "Q", queue={})
    events = calls("ReadEvents", topic="S", latest=True, follow=True)
    await events.read()
    await operator.permissions.remove(Rule("app", "read", "topic:*"))
    assert await events.code() is grpc.StatusCode.PERMISSION_DENIED
    for member in members:
        assert await reason_of(member.end()) == "PERMISSION_DENIED"
