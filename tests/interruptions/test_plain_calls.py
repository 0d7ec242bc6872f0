"""The calls of a client itself, when a signal handler runs or a task is cancelled."""

import gc
import uuid
from contextlib import asynccontextmanager, suppress
from functools import partial
from operator import attrgetter

import pytest

import quorumlog
from quorumlog import AsyncClient, Client, RecordData
from quorumlog.errors import Closed, WrongExpectedOffset
from quorumlog.log.key_index.versions import RECORD_ID
from support.interruptions import signal_points
from support.swept_calls import (
    CLIENTS,
    Scenarios,
    check_read,
    connected,
    done,
    entered,
    interrupt,
    new_name,
    opened_program,
    take,
)

pytestmark = pytest.mark.long
scenarios = Scenarios()
_KEYED = {"key_index": True}


async def _filled(client):
    key = new_name()
    await done(client.append_keyed("keyed", [(key, b"0"), (key, b"1")]))
    return key


async def _twice(point, call):
    await interrupt(point, call)
    return await done(call())


async def _values(client, key):
    return [record.value for record in await take(client.read_key("keyed", key), [])]


@scenarios.of("append_keyed")
async def an_append_with_an_id_is_stored_once(client, point):
    key = new_name()
    record = RecordData(b"0", key.encode(), {RECORD_ID: uuid.uuid4().bytes})
    await _twice(point, partial(client.append_keyed, "keyed", [record]))
    assert await _values(client, key) == [b"0"]


@scenarios.of("append_at")
async def an_append_at_an_offset_is_stored_once(client, point):
    end = await done(client.offset("plain", 0, "latest"))
    with suppress(WrongExpectedOffset):
        await _twice(point, partial(client.append_at, "plain", 0, end, [b"first"]))
    assert (await done(client.append_at("plain", 0, end + 1, [b"second"]))).offset == end + 1


@scenarios.of("append_once")
async def a_deduplicated_append_is_stored_once(client, point):
    end = await done(client.offset("once", 0, "latest"))
    await _twice(point, partial(client.append_once, "once", {new_name(): b""}, window_s=600))
    await done(client.append_once("once", {new_name(): b""}, window_s=600))
    assert await done(client.offset("once", 0, "latest")) == end + 2


@scenarios.of("read_key")
async def a_read_is_whole(client, point):
    read = partial(client.read_key, "keyed", await _filled(client))
    await check_read(point, read, attrgetter("version"), [0, 1])


@scenarios.of("list_keys")
async def a_listing_is_whole(client, point):
    key = await _filled(client)
    await check_read(point, partial(client.list_keys, "keyed", key), bytes.decode, [key])


@scenarios.of("newest fetch offset offsets lost_offsets")
async def reads_get_their_own_responses(client, point):
    key = await _filled(client)

    async def read():
        end = await done(client.offset("keyed", 0, "latest"))
        assert (await done(client.newest("keyed", key))).offset == end - 1
        assert (await done(client.offsets("keyed")))[0].end == end
        assert await done(client.lost_offsets("keyed", 0)) == []
        (batch,) = await done(client.fetch("keyed", 0, end - 2))
        assert [record.value for record in batch] == [b"0", b"1"]

    await _twice(point, read)


@scenarios.of("truncate_key delete_before")
async def deletions_can_be_repeated(client, point):
    start = await done(client.offset("keyed", 0, "latest"))
    key = await _filled(client)

    async def delete():
        await done(client.truncate_key("keyed", key, 1))
        assert await done(client.delete_before("keyed", 0, start, force=True)) == start

    await _twice(point, delete)
    assert await _values(client, key) == [b"1"]


@scenarios.of("commit_checkpoint checkpoints forget_checkpoint")
async def checkpoints_can_be_repeated(client, point):
    name = new_name()

    async def commit():
        await done(client.commit_checkpoint("plain", name, {0: 0}))
        assert (await done(client.checkpoints("plain")))[name] == {0: 0}
        await done(client.forget_checkpoint("plain", "another"))

    await done(client.commit_checkpoint("plain", "another", {0: 0}))
    await _twice(point, commit)
    assert list(await done(client.checkpoints("plain"))) == [name]
    await done(client.forget_checkpoint("plain", name))


@scenarios.of("fence fencing_token")
async def a_fence_can_be_repeated(client, point):
    token = await done(client.fencing_token("fenced", 0)) + 1

    async def fence():
        await done(client.fence("fenced", 0, token))
        assert await done(client.fencing_token("fenced", 0)) == token

    await _twice(point, fence)


@scenarios.of("create_topic describe_topic")
async def a_topic_is_created_by_the_second_call(client, point):
    name = new_name()

    async def create():
        await done(client.create_topic(name, exist_ok=True))
        assert (await done(client.describe_topic(name))).name == name

    await _twice(point, create)


@pytest.fixture(scope="module", params=CLIENTS)
def opened(request, tmp_path_factory):
    @asynccontextmanager
    async def with_topics(is_async):
        async with entered(connected(request.param, tmp_path_factory.mktemp("calls"))) as client:
            await done(client.create_topic("keyed", config=_KEYED))
            for name in ("plain", "once", "fenced"):
                await done(client.create_topic(name))
            yield client

    yield from opened_program(request.param, with_topics)


@pytest.mark.parametrize("name", scenarios)
def test_after_an_interruption(opened, name):
    program, client = opened
    program.sweep(partial(scenarios[name], client))


@pytest.fixture(scope="module", params=["memory", "file"])
def address(request, tmp_path_factory):
    """The address of a node that outlives the clients of a test."""
    is_memory = request.param == "memory"
    address = "memory:handlers" if is_memory else f"file:{tmp_path_factory.mktemp('handlers')}"
    with quorumlog.connect(address) as client:
        client.table("t").put("key", b"value")
        yield address


def _three_calls(client):
    """The first starts the thread of the client, and the last is direct in a directory."""
    table = client.table("t")
    for _ in range(3):
        assert table.get("key").value == b"value"


@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_a_client_works_after_its_first_calls_were_interrupted(address):
    for point in signal_points():
        with quorumlog.connect(address) as client:
            with point:
                _three_calls(client)
            _three_calls(client)
    gc.collect()  # event loops that were created, but not yet stored


def test_a_signal_handler_can_call_the_client_that_it_has_interrupted(address):
    for point in signal_points(KeyboardInterrupt):
        with quorumlog.connect(address) as client, point.calling(partial(_three_calls, client)):
            _three_calls(client)


def test_a_signal_handler_can_close_the_client_that_it_has_interrupted(address):
    for point in signal_points(KeyboardInterrupt):
        with quorumlog.connect(address) as client, suppress(Closed), point.calling(client.close):
            _three_calls(client)


def test_each_call_has_a_sweep():
    in_other_files = "close consumer election event_store group lock producer queue semaphore table"
    # Like `create_topic`, these keep no state in the client.
    administration = """add_voter alter_cluster alter_topic assign_replicas backup can_i can_stop
        cluster_status delete_quota delete_topic drain_node list_clients list_groups list_quotas
        list_topics plan_balance purge_topic raise_feature_level remove_node scavenge_topic
        set_quota transfer_leadership undelete_topic whoami"""
    assert scenarios.unswept(Client, AsyncClient) == {
        *in_other_files.split(),
        *administration.split(),
    }
