"""The programs of an event store whose newest events a repair has given up, as a recovery does."""

import asyncio
import sqlite3
from contextlib import closing
from functools import partial
from pathlib import Path
from uuid import uuid4

import pytest

import quorumlog
from cli.runner import invoke
from examples.local_cluster import free_address
from quorumlog._shared.net.channels import open_channel
from quorumlog.eventstore import NewEvent, Query
from quorumlog.projections import AsyncProjectionRunner, Projection, ProjectionRunner
from quorumlog.protocol._pb import plain_pb2
from quorumlog.server.gateway.events import EventCalls
from support.http_calls import Api
from support.kafka_readers import read_to_end
from support.plain_calls import PlainCalls, reason_of

pytestmark = pytest.mark.long


def connect(path: Path) -> quorumlog.Client:
    return quorumlog.connect(path / "data", exclusive=True)


def lose_all(path: Path) -> None:
    for segment in (path / "data/groups/1").glob("*.log"):
        segment.unlink()
    assert invoke(None, "log", "repair", str(path / "data"), "--yes").code == 0


def payments(version: int = 1) -> Projection:
    projection = Projection("payments", version=version)
    table = projection.table("paid", "amount INTEGER")

    @projection.on("paid")
    def insert(event, database):
        database.execute(f"INSERT INTO {table} VALUES (?)", [event.data])

    return projection


@pytest.fixture
def views(request, tmp_path):
    """A read model with lost events, by default one."""
    with connect(tmp_path) as client:
        store = client.event_store("shop")
        store.append("a", *[NewEvent(100, "paid") for _ in range(getattr(request, "param", 1))])
        ProjectionRunner(payments(), store, tmp_path / "views.db").catch_up()
    lose_all(tmp_path)
    return tmp_path / "views.db"


@pytest.mark.parametrize("views", [1, 3], indirect=True)
def test_a_projection_stops_until_its_version_is_increased(tmp_path, views):
    with connect(tmp_path) as client:
        store = client.event_store("shop")
        for _ in range(2):
            with pytest.raises(quorumlog.ForeignReadModel, match="increase the version"):
                ProjectionRunner(payments(), store, views).start()
            store.append("a", NewEvent(1, "paid"))
        for _ in range(2):
            ProjectionRunner(payments(2), store, views).catch_up()
    with closing(sqlite3.connect(views)) as database:
        assert database.execute("SELECT sum(amount) FROM paid").fetchone() == (2,)


async def test_a_projection_for_asyncio_stops(tmp_path, views):
    async with quorumlog.connect_async(tmp_path / "data", exclusive=True) as client:
        with pytest.raises(quorumlog.ForeignReadModel):
            await AsyncProjectionRunner(payments(), client.event_store("shop"), views).start()


async def test_a_running_projection_stops(tmp_path):
    listen = free_address()
    config = quorumlog.NodeConfig(
        data_dir=str(tmp_path / "data"), listen=listen, gossip=free_address()
    )
    async with quorumlog.AsyncClient(listen) as client:
        store = client.event_store("shop")
        runner = AsyncProjectionRunner(payments(), store, tmp_path / "views.db")
        async with quorumlog.Node(config):
            await runner.start()
            await runner.wait_for(await store.append("a", NewEvent(100, "paid")))
        await asyncio.to_thread(lose_all, tmp_path)
        async with quorumlog.Node(config):
            with pytest.raises(quorumlog.ForeignReadModel):
                await runner.wait_for(await store.append("a", NewEvent(1, "paid")))
        await runner.stop()


async def test_the_grpc_gateway_continues_after_a_loss_of_events_that_it_has_seen(tmp_path):
    def creation():
        event = {"id": str(uuid4()), "type": "paid", "data": b"1"}
        return plain_pb2.AppendEventsRequest(
            topic="shop", stream="a", events=[event], expected_version=-1
        )

    config = quorumlog.NodeConfig(
        data_dir=str(tmp_path / "data"), listen=free_address(), gossip=free_address()
    )
    async with quorumlog.AsyncClient(config.listen) as client:
        async with quorumlog.Node(config) as node:
            await client.create_topic("shop", config={"key_index": True})
            # It outlives this node, like the gateway of a node without a replica.
            calls = EventCalls(client, node._server.services.records.reading)
            await calls.append(creation())
        await asyncio.to_thread(lose_all, tmp_path)
        async with quorumlog.Node(config):
            assert (await calls.append(creation())).version == 0


async def test_a_grpc_decision_on_lost_events_appends_nothing(tmp_path):
    query = {"items": [{"tags": ["a"]}]}

    def append(**fields):
        event = {"id": str(uuid4()), "type": "paid", "data": b"1", "tags": ["a"]}
        return calls("AppendEvents", events=[event], use_event_streams=True, **fields)

    config = quorumlog.NodeConfig(
        data_dir=str(tmp_path / "data"), listen=free_address(), gossip=free_address()
    )
    async with quorumlog.Node(config), open_channel(config.listen) as channel:
        calls = partial(PlainCalls(channel), topic="shop")
        await append()
        lost = (await calls("ReadQuery", query=query)).cursor
    await asyncio.to_thread(lose_all, tmp_path)
    async with quorumlog.Node(config), open_channel(config.listen) as channel:
        calls = partial(PlainCalls(channel), topic="shop")
        assert await reason_of(append(unless=query, after_read=lost)) == "HISTORY_LOST"
        page = await calls("ReadQuery", query=query)
        assert not page.events
        await append(unless=query, after_read=page.cursor)


def test_a_condition_at_a_lost_position_fails_and_a_new_load_works(tmp_path, views):
    with connect(tmp_path) as client:
        store = client.event_store("shop")
        with pytest.raises(quorumlog.HistoryLost):
            store.append("a", NewEvent(0, "refused"), unless=Query(), after=0)
        store.append("a", NewEvent(1, "paid"), unless=store.load(Query()))
        assert [each.data for each in store.load(Query())] == [1]


def test_the_searches_for_subject_keys_skip_the_lost_positions(tmp_path, views):
    with (
        connect(tmp_path) as client,
        client.event_store("shop", subject_keys=tmp_path / "keys.db") as store,
    ):
        store.append("a", NewEvent(1, "paid", subject="ann"))
        assert store.forget_lost_keys() == 0


def test_a_follower_of_the_eventsourcing_library_stops(tmp_path, views):
    persistence = pytest.importorskip("eventsourcing.persistence")
    from quorumlog.eventsourcing.recorders import QuorumlogApplicationRecorder

    with connect(tmp_path) as client:
        recorder = QuorumlogApplicationRecorder(client.event_store("shop")._log)
        assert recorder.max_notification_id() is None
        with pytest.raises(persistence.OperationalError, match="has given up"):
            recorder.select_notifications(1, 10, inclusive_of_start=False)
        with pytest.raises(persistence.OperationalError, match="has given up"):
            recorder.subscribe(gt=1)


def test_a_stored_snapshot_of_a_lost_version_is_not_used(tmp_path):
    def total_after(amount):
        with connect(tmp_path) as client:
            store = client.event_store("shop")
            store.append("a", NewEvent(amount, "paid"))
            totals = store.aggregates(
                int, lambda total, event: total + event.data, version=1, snapshot_every=1
            )
            total = totals.load("a").state
            assert len(client.list_topics()) == 2
            return total

    assert total_after(100) == 100
    lose_all(tmp_path)
    assert total_after(1) == 1


async def test_the_eventsourcing_library_ignores_and_replaces_a_snapshot_of_lost_events(tmp_path):
    persistence = pytest.importorskip("eventsourcing.persistence")
    from quorumlog.eventsourcing.factory import QuorumlogFactory

    def save(state):
        stored = [persistence.StoredEvent("a", 1, "topic", state)]
        with closing(QuorumlogFactory({"QUORUMLOG_SERVER": config.listen})) as factory:
            events, snapshots = map(factory.aggregate_recorder, ("events", "snapshots"))
            assert events.select_events("a") == snapshots.select_events("a") == []
            events.insert_events(stored)
            assert snapshots.select_events("a") == []
            snapshots.insert_events(stored)
            assert snapshots.select_events("a", desc=True, limit=1) == stored
            with pytest.raises(persistence.IntegrityError):
                snapshots.insert_events(stored)

    config = quorumlog.NodeConfig(
        data_dir=str(tmp_path / "data"), listen=free_address(), gossip=free_address()
    )
    async with quorumlog.Node(config):
        await asyncio.to_thread(save, b"lost")
    await asyncio.to_thread(lose_all, tmp_path)
    async with quorumlog.Node(config):
        await asyncio.to_thread(save, b"new")


async def test_the_eventsourcing_library_decides_on_no_lost_position(tmp_path):
    api = pytest.importorskip("eventsourcing.dcb.api")
    from eventsourcing.persistence import IntegrityError, OperationalError

    from quorumlog.eventsourcing.factory import QuorumlogFactory

    events, query = [api.DCBEvent("paid", b"", ["a"])], api.DCBQuery([api.DCBQueryItem([], ["a"])])

    def decide_again():
        with closing(earlier), pytest.raises(OperationalError, match="has given up"):
            recorder.append(events, api.DCBAppendCondition(query, 1))
        with closing(QuorumlogFactory(settings)) as factory:
            fresh = factory.dcb_recorder()
            assert fresh.append(events, api.DCBAppendCondition(query)) == 1
            assert fresh.append(events, api.DCBAppendCondition(query, 1)) == 2
            with pytest.raises(IntegrityError, match="event 2 "):
                fresh.append(events, api.DCBAppendCondition(query, 1))
            assert [each.position for each in fresh.read(query)] == [1, 2]

    config = quorumlog.NodeConfig(
        data_dir=str(tmp_path / "data"), listen=free_address(), gossip=free_address()
    )
    settings = {"QUORUMLOG_SERVER": config.listen}
    with closing(QuorumlogFactory(settings)) as earlier:
        async with quorumlog.Node(config):
            recorder = await asyncio.to_thread(earlier.dcb_recorder)
            assert await asyncio.to_thread(recorder.append, events) == 1
        await asyncio.to_thread(lose_all, tmp_path)
        async with quorumlog.Node(config):
            await asyncio.to_thread(decide_again)


async def test_a_lost_offset_continues_with_the_new_records_at_every_port(tmp_path, views):
    listen, gossip, http, kafka = (free_address() for _ in range(4))
    config = quorumlog.NodeConfig(
        data_dir=str(tmp_path / "data"), listen=listen, gossip=gossip, http=http, kafka=kafka
    )
    async with quorumlog.Node(config), quorumlog.AsyncClient(listen) as client:
        await client.event_store("shop").append("a", NewEvent(1, "paid"))
        (lost,) = await client.lost_offsets("shop", 0)
        page = await Api(http)("GET /topics/shop/records?from=1")
        assert [record["offset"] for record in page["records"]] == [lost.stop]
        messages = await asyncio.to_thread(read_to_end, kafka, "shop", [0], "read_committed", 1)
        assert [message.offset() for message in messages] == [lost.stop]
        async with open_channel(listen) as channel:
            read = channel.unary_stream(
                "/quorumlog.v1.Records/Read",
                response_deserializer=plain_pb2.ReadResponse.FromString,
            )
            responses = read(plain_pb2.ReadRequest(topic="shop", offset=1).SerializeToString())
            assert [each.offset async for page in responses for each in page.records] == [lost.stop]
