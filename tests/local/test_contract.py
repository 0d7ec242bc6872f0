"""What a program does with ``connect`` works in memory, in a directory and in a cluster."""

import asyncio
from contextlib import ExitStack
from itertools import count

import pytest
import sqlalchemy

import quorumlog
from quorumlog.eventstore import NewEvent
from quorumlog.outbox import Outbox, Relay
from quorumlog.projections import Projection, ProjectionRunner
from quorumlog.testing import Cluster
from support.waiting import wait_for

_numbers = count()


@pytest.fixture(
    scope="module",
    params=["memory", "file", "exclusive", pytest.param("cluster", marks=pytest.mark.cluster)],
)
def address(request, tmp_path_factory):
    with ExitStack() as stack:
        if request.param == "memory":
            yield "memory:"
        elif request.param in ("file", "exclusive"):
            options = "?exclusive=1" if request.param == "exclusive" else ""
            address = f"file:{tmp_path_factory.mktemp(request.param)}{options}"
            stack.enter_context(quorumlog.connect(address)).list_topics()  # keeps its node
            yield address
        else:
            yield "quorumlog://" + ",".join(stack.enter_context(Cluster(3)).servers)


@pytest.fixture
def client(address):
    with quorumlog.connect(address) as client:
        yield client


@pytest.fixture
def name():
    return f"n{next(_numbers)}"


def fill(client, topic, values, **settings):
    client.create_topic(topic, **settings)
    with client.producer(topic) as producer:
        producer.send_many(values)


def values_of(client, topic, **options):
    with client.consumer(topic, follow=False, **options) as consumer:
        return [record.value for record in consumer]


def test_the_remedies_of_errors_are_python_that_works(client, name):
    def remedy_of(call):
        with pytest.raises(quorumlog.QuorumlogError) as raised:
            call()
        return str(raised.value).split("`")[1]

    calls = (
        lambda: client.describe_topic(name),
        lambda: client.producer(name).send(b"1"),
        lambda: values_of(client, name),
        lambda: next(iter(client.consumer(name, group=name, auto_commit_s=5))),
        lambda: next(iter(client.queue(name, name))),
        lambda: client.alter_topic(name, partitions=2),
    )
    [remedy] = set(map(remedy_of, calls))
    eval(remedy)
    with pytest.raises(quorumlog.TopicExists, match="exist_ok=True"):
        client.create_topic(name)
    eval(remedy_of(lambda: list(client.read_key(name, b"key"))))
    assert client.describe_topic(name).config.key_index
    assert name not in eval(remedy_of(lambda: client.group(name).describe()))


def test_topics(client, name):
    client.create_topic(name, partitions=2)
    with pytest.raises(quorumlog.TopicExists):
        client.create_topic(name)
    client.alter_topic(name, retention_ms=60_000)
    found = client.describe_topic(name)
    assert (len(found.partitions), found.config.retention_ms) == (2, 60_000)
    client.delete_topic(name)
    with pytest.raises(quorumlog.UnknownTopic) as raised:
        client.describe_topic(name)
    assert raised.value.topic == name


def test_records_are_read_back(client, name):
    client.create_topic(name)
    with client.producer(name, codec=quorumlog.JSON, compression="zstd") as producer:
        assert producer.send({"a": 1}, key=b"k", headers={"h": b"v"}).offset == 0
    with client.consumer(name, follow=False, codec=quorumlog.JSON) as consumer:
        (record,) = consumer
    assert (record.key, record.value, dict(record.headers)) == (b"k", {"a": 1}, {"h": b"v"})


@pytest.mark.long
def test_large_records_and_their_limit(client, name):
    values = [bytes([number]) * 900_000 for number in range(20)]
    fill(client, name, values)
    assert values_of(client, name) == values
    with pytest.raises(quorumlog.RecordTooLarge):
        client.append_at(name, 0, 20, [bytes(2_000_000)])


def test_a_conditional_append_names_the_end(client, name):
    fill(client, name, [b"a"])
    with pytest.raises(quorumlog.WrongExpectedOffset) as raised:
        client.append_at(name, 0, 0, [b"b"])
    assert raised.value.end == 1


def test_a_checkpoint_continues(client, name):
    fill(client, name, [b"a", b"b"])
    with client.consumer(name, checkpoint="c", auto_commit_s=None) as consumer:
        assert next(iter(consumer)).value == b"a"
        consumer.commit()
    assert values_of(client, name, checkpoint="c", auto_commit_s=None) == [b"b"]


def test_a_group_continues(client, name):
    fill(client, name, [b"a", b"b"])
    for value in (b"a", b"b"):
        with client.consumer(name, group=name, auto_commit_s=None) as member:
            assert [each.value for each in member.getmany(timeout_s=30, max_records=1)] == [value]
            member.commit()


def test_a_queue_repeats_a_released_job(client, name):
    fill(client, name, [b"a"])
    with client.queue(name, group=name) as queue:
        queue.get().release(delay_s=0)
        job = queue.get()
        assert (job.value, job.attempt) == (b"a", 2)
        job.accept()
        with pytest.raises(TimeoutError):
            queue.get(timeout_s=0.01)


def test_a_table_compares_and_expires(client, name):
    table = client.table(name)
    revision = table.put("k", b"1", if_absent=True)
    table.put("k", b"2", if_revision=revision)
    with pytest.raises(quorumlog.ComparisonFailed):
        table.put("k", b"3", if_revision=revision)
    assert table.get("k").value == b"2"
    table.put("k", b"4", ttl_s=0.1)
    wait_for("the expiry", lambda: table.get("k") is None)


def test_a_lock_excludes_and_fences(client, name):
    with client.lock(name) as first:
        assert client.lock(name).try_acquire() is None
    with client.lock(name) as second:
        client.table(name).put("k", b"", fencing_token=second.token)
    with pytest.raises(quorumlog.StaleFencingToken):
        client.table(name).put("k", b"", fencing_token=first.token)


def test_a_transaction_writes_to_a_table_and_a_topic(client, name):
    client.create_topic(name)
    client.table(f"{name}-table").transaction().put("k", b"v").append(name, b"done").commit()
    assert client.table(f"{name}-table").get("k").value == b"v"
    assert values_of(client, name) == [b"done"]


def test_an_event_store_and_its_projection(client, name, tmp_path):
    store = client.event_store(name)
    empty = store.load("s").version
    store.append("s", NewEvent({"n": 1}, "paid"), expected=empty)
    with pytest.raises(quorumlog.WrongExpectedVersion):
        store.append("s", NewEvent({"n": 2}, "paid"), expected=empty)
    projection, seen = Projection("p"), []
    projection.on("paid")(lambda event, db: seen.append(event.data))
    ProjectionRunner(projection, store, tmp_path / "views.db").catch_up()
    assert seen == [{"n": 1}]


def test_the_outbox(client, name, tmp_path):
    client.create_topic(name)
    engine, metadata = (
        sqlalchemy.create_engine(f"sqlite:///{tmp_path}/shop.db"),
        sqlalchemy.MetaData(),
    )
    outbox = Outbox(metadata)
    try:
        metadata.create_all(engine)
        with engine.begin() as connection:
            outbox.add(connection, name, b"row")
        Relay(outbox, engine, client).drain()
    finally:
        engine.dispose()
    assert values_of(client, name) == [b"row"]


def test_the_status_has_reports_of_all_nodes(client):
    assert "ProblemsUnknown" not in [each.name for each in client.cluster_status().problems]


async def test_asyncio_follows_a_topic_until_the_client_is_closed(address, name):
    async with quorumlog.connect_async(address) as client:
        await client.create_topic(name)
        async with client.consumer(name) as consumer:
            for offset in range(3):
                waiting = asyncio.ensure_future(anext(consumer))
                await client.append_at(name, 0, offset, [b"v"])
                assert (await waiting).offset == offset
        waiting = asyncio.ensure_future(client.fetch(name, 0, 3, max_wait_s=60))
        await client.list_topics()
    with pytest.raises(quorumlog.Closed):
        await waiting
    with pytest.raises(quorumlog.Closed):
        await client.list_topics()
