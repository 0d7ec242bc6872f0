"""Only the store's own calls delete a stream. A tombstone from another writer is refused."""

import asyncio

import pytest
import sqlalchemy

import quorumlog
from quorumlog import InvalidArgument
from quorumlog.eventstore import EventStore, NewEvent
from quorumlog.eventstore.event_types import checked_types
from quorumlog.eventstore.translation import new_records
from quorumlog.log.key_index.index import IndexBehind
from quorumlog.log.key_index.recent import RecentKeys
from quorumlog.outbox import Outbox, Relay
from quorumlog.server.broker.tables import NodeTables
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.partition.key_lookups import KeyLookups
from server.tiering.test_erasure import Store
from sim.key_stores import SimKeyStores
from support.kafka_batches import Sent, built
from support.kafka_wire import session_of
from support.virtual_time import simulated

REFUSAL = "'a' is a stream of an event store.*`delete`"


def paid(count=1):
    return [NewEvent(number, "paid") for number in range(count)]


@pytest.fixture
def client():
    with quorumlog.connect("memory:") as client:
        yield client


def send(client, topic, key, value, **options):
    with client.producer(topic, **options) as producer:
        producer.send(value, key=key)


@pytest.mark.parametrize("compression", [None, "zstd"])
def test_a_producer_cannot_delete_a_stream(client, compression):
    store = client.event_store("s")
    store.append("a", *paid(3))
    with pytest.raises(InvalidArgument, match=REFUSAL):
        send(client, "s", b"a", None, compression=compression)
    assert store.load("a").version == 2
    assert store.delete("a")
    assert store.version("a") is quorumlog.ABSENT


def test_an_append_by_key_cannot_delete_a_stream(client):
    store = client.event_store("s")
    store.append("a", *paid())
    others = [(b"%d" % number, None) for number in range(300)]
    for records in ([(b"a", None)], [*others, (b"a", None)]):
        with pytest.raises(InvalidArgument, match=REFUSAL):
            client.append_keyed("s", records)
    assert store.load("a").version == 0


def records_in(client, topic):
    with client.consumer(topic, follow=False) as consumer:
        return [(each.key, each.value is not None) for each in consumer]


@pytest.mark.parametrize("is_recreated", [False, True])
def test_a_transaction_with_a_tombstone_for_a_stream_does_not_commit(client, is_recreated):
    store, table = client.event_store("s"), client.table("t")
    store.append("a", *paid())
    if is_recreated:
        store.delete("a")
        store.append("a", *paid())
    with pytest.raises(InvalidArgument, match=REFUSAL):
        table.transaction().put("k", b"v").append("s", None, key="a").commit()
    assert (table.get("k"), len(store.load("a"))) == (None, 1)


def test_a_transaction_deletes_a_key_that_is_no_stream(client):
    store = client.event_store("s")
    store.append("gone", *paid())
    store.delete("gone")
    send(client, "s", b"b", b"plain")
    transaction = client.table("t").transaction()
    assert (
        transaction.append("s", None, key="b").append("s", None, key="gone").commit().is_delivered
    )
    assert records_in(client, "s")[-2:] == [(b"b", False), (b"gone", False)]


def test_the_outbox_refuses_a_tombstone_for_a_stream_and_relays_the_other_rows(client, tmp_path):
    client.event_store("s").append("a", *paid())
    engine, outbox = sqlalchemy.create_engine(f"sqlite:///{tmp_path}/db"), Outbox()
    with engine.begin() as connection:
        outbox.create_tables(connection)
        outbox.add(connection, "s", None, key="a")
        outbox.add(connection, "s", b"later", key="b")
    assert Relay(outbox, engine, client).drain() == 1
    with engine.begin() as connection:
        assert len(outbox.failed(connection)) == 1
    engine.dispose()
    assert records_in(client, "s") == [(b"a", True), (b"b", True)]


@pytest.mark.parametrize("others", [[], [b"b"]])
def test_a_committed_tombstone_for_a_stream_holds_up_nothing(client, monkeypatch, caplog, others):
    async def was_no_stream(*arguments):
        return False

    store, table = client.event_store("s"), client.table("t")
    for stream in "a", "z":
        store.append(stream, *paid())
    monkeypatch.setattr(NodeTables, "_is_stream", was_no_stream)
    transaction = table.transaction().append("s", None, key="a")
    for key in others:
        transaction.append("s", b"v", key=key)
    assert transaction.append("s", None, key="z").commit().is_delivered
    assert table.transaction().append("s", b"v", key="later").commit().is_delivered
    assert records_in(client, "s") == [(key, True) for key in (b"a", b"z", *others, b"later")]
    assert "transaction_tombstones_dropped" in caplog.text


@pytest.mark.parametrize("plain_is_first", [False, True])
def test_a_plain_record_in_the_stream_does_not_hide_it(client, plain_is_first):
    store = client.event_store("s")
    store.append("b", *paid())
    writes = [lambda: store.append("a", *paid()), lambda: send(client, "s", b"a", b"plain")]
    for write in writes[::-1] if plain_is_first else writes:
        write()
    with pytest.raises(InvalidArgument, match=REFUSAL):
        send(client, "s", b"a", None)
    assert len(store.load("a")) == 1


def test_a_tombstone_deletes_a_key_that_is_no_stream(client):
    client.event_store("s").append("a", *paid())
    client.append_keyed("s", [quorumlog.RecordData(b"1", b"b", {"type": b"mine"})])
    for key in (b"b", b"b", b"unknown"):
        send(client, "s", key, None)
    assert list(client.list_keys("s")) == [b"a"]


def test_a_tombstone_waits_for_the_key_index(client, monkeypatch):
    def prepare_later(*arguments):
        monkeypatch.undo()
        raise IndexBehind

    store = client.event_store("s")
    store.append("a", *paid())
    monkeypatch.setattr(KeyLookups, "prepare", prepare_later)
    with pytest.raises(InvalidArgument, match=REFUSAL):
        send(client, "s", b"a", None)
    assert len(store.load("a")) == 1


@pytest.mark.parametrize("is_behind", [False, True])
def test_an_embedded_log_keeps_its_streams(tmp_path, monkeypatch, is_behind):
    def follow_later(_):
        monkeypatch.undo()
        raise IndexBehind

    with quorumlog.open_event_store(tmp_path) as store:
        store.append("a", *paid(3))
    with quorumlog.open(tmp_path, key_index=True) as log:
        if is_behind:
            monkeypatch.setattr(RecentKeys, "follow", follow_later)
        with pytest.raises(InvalidArgument, match=REFUSAL):
            log.append(None, key=b"a")
        assert len(EventStore(log).load("a")) == 3


@pytest.mark.long
@simulated
async def test_a_kafka_producer_cannot_delete_a_stream_that_only_the_bucket_has():
    async with Store("abc") as brokers, session_of(brokers) as wire:
        await brokers.opened()
        events = new_records(checked_types(None), [("a", each) for each in paid()], None, None)
        offset = (await brokers.write(*events)).base_offset
        for is_uploaded in (False, True):
            assert (brokers.replica().log.start_offset > offset) == is_uploaded
            result = await wire.produce("t", built([Sent(None, b"a")]))
            assert result.error_code == Code.INVALID_RECORD
            await brokers.add(80, "kept")
            await asyncio.sleep(3)
        assert await brokers.versions("a") == [0]
        assert (await wire.produce("t", built([Sent(None, b"gone")]))).error_code == Code.NONE


@simulated
async def test_a_check_in_the_event_loop_waits_for_a_key_that_only_the_bucket_has(monkeypatch):
    monkeypatch.setattr(SimKeyStores, "cached_share", 1.0)
    async with Store("abc") as brokers:
        await brokers.opened()
        await brokers.add(1, "plain")
        await brokers.add(80, "kept")
        await asyncio.sleep(3)
        assert brokers.replica().log.start_offset > 0
        assert await brokers.versions("plain") == [0]
        await brokers.delete_stream("plain")
        assert 0 not in await brokers.versions("plain")
