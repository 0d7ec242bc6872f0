"""The spans of all ways to append records, and the headers that they add."""

import asyncio

import pytest
import sqlalchemy as sql
from opentelemetry.trace import SpanKind
from sqlalchemy.ext.asyncio import create_async_engine

import quorumlog
from quorumlog import (
    JSON,
    AssignmentLost,
    Closed,
    ConditionFailed,
    InvalidArgument,
    RecordData,
    RecordIdReused,
    RecordTooLarge,
    UnknownTopic,
    tracing,
)
from quorumlog.outbox import Outbox, Relay
from quorumlog.types import MAX_RECORD_BYTES
from support.spans import FOREIGN, error_of, id_in, id_of, links_of, messaging, parent_of


def stored(client, topic):
    return list(client.consumer(topic, follow=False))


async def test_a_record_has_the_context_of_its_span(spans, client, async_client, topic):
    headers = {"own": b"1"}
    async with async_client.producer(topic) as producer:
        with spans.start("request") as request:
            await producer.send(b"v", key=b"k", headers=headers)
        span = spans.one("send")
    assert (span.name, span.kind) == (f"send {topic}", SpanKind.PRODUCER)
    assert (parent_of(span), messaging(span)) == (id_of(request), {"partition": "0", "offset": 0})
    context = span.context
    parent = b"00-%032x-%016x-%02x" % (context.trace_id, context.span_id, context.trace_flags)
    assert stored(client, topic)[0][1:4] == (b"v", b"k", {"own": b"1", "traceparent": parent})
    assert headers == {"own": b"1"}


def test_traced_records_keep_their_event_times(spans, client, topic):
    with client.producer(topic) as producer:
        producer.send(b"v", timestamp=1)
        producer.send_many([RecordData(b"v", timestamp=2)])
    found = [(each.event_time_ms, *each.headers) for each in stored(client, topic)]
    assert found == [(1, "traceparent"), (2, "traceparent")]


async def test_spans_end_with_the_outcome_of_their_records(spans, async_client, topic):
    async with async_client.producer(topic, batch_bytes=100) as producer:
        await producer.submit(b"v")
        assert len(await producer.submit_many([b"1", b"2", b"3"])) == 3
        assert spans.ended() == []
        await producer.flush()
        assert [error_of(span) for span in spans.ended()] == [None, None]
        await producer.submit(b"v")
        await producer.submit_many([b"1", b"2", b"3"])
        (await producer.submit(b"v")).cancel()
        producer.abort()
        await asyncio.sleep(0)
        with pytest.raises((Closed, quorumlog.OutcomeUnknown)) as raised:
            await producer.flush()
    failed = f"quorumlog.errors.{raised.type.__name__}"
    errors = sorted(map(error_of, spans.ended()[2:]))
    assert errors == ["asyncio.exceptions.CancelledError", failed, failed]


def test_the_span_of_a_callback_ends_before_it_with_the_outcome(spans, client, topic):
    seen = []
    with client.producer(topic, fencing_token=1) as producer:
        for _ in range(3):
            producer.produce(b"v", lambda outcome: seen.append(len(spans.ended())))
        producer.flush()
        client.fence(topic, 0, 2)
        producer.produce(b"v", seen.append)
        with pytest.raises(quorumlog.StaleFencingToken) as raised:
            producer.flush()
    assert seen == [1, 2, 3, raised.value]
    *sent, failed = spans.ended()
    assert [messaging(span)["offset"] for span in sent] == [0, 1, 2]
    assert [id_in(each.headers) for each in stored(client, topic)] == list(map(id_of, sent))
    assert error_of(failed) == "quorumlog.errors.StaleFencingToken"


WAYS = {
    "send": lambda client, producer: producer.send(b"v"),
    "submit": lambda client, producer: producer.submit(b"v").result(),
    "produce": lambda client, producer: (producer.produce(b"v", repr), producer.flush()),
    "send_many": lambda client, producer: producer.send_many([b"v"]),
    "append_at": lambda client, producer: client.append_at(producer.topic, 0, 0, [b"v"]),
    "append_keyed": lambda client, producer: client.append_keyed(producer.topic, iter([b"v"])),
    "append_once": lambda client, producer: client.append_once(
        producer.topic, {"id": b"v"}, window_s=60
    ),
}


@pytest.mark.parametrize("way", WAYS)
def test_the_span_of_a_thread_is_the_parent(way, spans, client, topic):
    with client.producer(topic) as producer, spans.start("request") as request:
        WAYS[way](client, producer)
    span, _ = spans.ended()
    assert (span.name, parent_of(span), error_of(span)) == (f"send {topic}", id_of(request), None)
    assert [(each.value, id_in(each.headers)) for each in stored(client, topic)] == [
        (b"v", id_of(span))
    ]


@pytest.mark.parametrize("way", WAYS)
def test_an_error_is_raised_and_recorded(way, spans, client):
    with client.producer("missing") as producer, pytest.raises(UnknownTopic):
        WAYS[way](client, producer)
    assert error_of(spans.one("send missing")) == "quorumlog.errors.UnknownTopic"


def test_the_records_of_one_call_share_a_span(spans, client, topic):
    records = [1, (b"k", 2), RecordData(3, headers={"h": b"1"}), RecordData(4, headers=FOREIGN)]
    with client.producer(topic, codec=JSON) as producer:
        producer.send_many(records)
    span = spans.one("send")
    assert (messaging(span), links_of(span)) == ({"count": 4}, [8])
    found = stored(client, topic)
    assert [(each.key, each.value) for each in found[:2]] == [(None, b"1"), (b"k", b"2")]
    assert [id_in(each.headers) for each in found[:3]] == [id_of(span)] * 3
    assert (found[2].headers["h"], found[3].headers) == (b"1", FOREIGN)


def test_a_record_keeps_the_context_that_the_program_has_set(spans, client, topic):
    with client.producer(topic) as producer:
        producer.send(b"v", headers=FOREIGN)
    client.table("own").transaction().append(topic, b"v", headers=FOREIGN).commit()
    assert [links_of(span) for span in spans.ended()] == [[8], [8]]
    assert [each.headers for each in stored(client, topic)] == [FOREIGN] * 2


def test_invalid_records_are_refused_as_without_tracing(spans, client, topic):
    with client.producer(topic) as producer:
        for headers in ("text", [("h", b"1")], {"h": 7}, {"traceparent": 7}):
            with pytest.raises(InvalidArgument):
                producer.send(b"v", headers=headers)
            with pytest.raises(InvalidArgument):
                producer.send_many([RecordData(b"v", headers=headers)])
        for record in (None, "text", (1, 2, 3)):
            with pytest.raises(InvalidArgument):
                producer.send_many([record])
    assert [error_of(span) for span in spans.ended()] == ["quorumlog.errors.InvalidArgument"] * 11


def test_the_header_takes_66_bytes_of_the_limit(spans, client, topic):
    with client.producer(topic) as producer:
        producer.send(bytes(MAX_RECORD_BYTES - 66))
        with pytest.raises(RecordTooLarge):
            producer.send(bytes(MAX_RECORD_BYTES - 65))


def test_a_repeated_record_id_is_a_duplicate_in_any_trace(spans, client, topic):
    def record(**headers):
        return [RecordData(b"v", b"k", {"quorumlog-id": b"1", **headers})]

    with quorumlog.open(None, key_index=True) as log:
        for append in (log.append_keyed, lambda records: client.append_keyed(topic, records)):
            tracing.enable(spans.provider)
            assert not append(record()).is_duplicate
            assert append(record()).is_duplicate
            assert append(record(**FOREIGN)).is_duplicate
            tracing.disable()
            assert append(record()).is_duplicate
            with pytest.raises(RecordIdReused):
                append(record(other=b"1"))
    assert [id_in(each.headers) for each in stored(client, topic)] == [id_of(spans.ended()[0])]


def test_a_repeated_message_id_is_no_error(spans, client, topic):
    for _ in range(2):
        client.append_once(topic, {"id": b"v"}, window_s=60)
    assert [messaging(span) for span in spans.ended()] == [{"count": 1}] * 2
    assert len(stored(client, topic)) == 1


def test_spans_contain_no_keys_values_or_headers(spans, client, topic):
    secret = b"secret"
    client.append_keyed(topic, [RecordData(secret, secret, {"h": secret})])
    with pytest.raises(ConditionFailed, match="secret"):
        client.append_keyed(topic, [(secret, secret)], expected={secret: quorumlog.ABSENT})
    (record,) = stored(client, topic)
    with pytest.raises(ValueError, match="secret"), tracing.process(record):
        int(record.value)
    assert len(spans.ended()) == 4
    assert [span.name for span in spans.ended() if "secret" in span.to_json()] == []
    (event,) = spans.one("process").events
    assert (event.name, event.attributes["exception.type"]) == ("exception", "ValueError")
    assert f'File "{__file__}", line' in event.attributes["exception.stacktrace"]


def test_a_transaction_links_to_its_records(spans, client, topic):
    other = client.create_topic(f"{topic}-other").name
    table = client.table("own")
    table.transaction().put("k", b"v").commit()
    assert spans.ended() == []
    with spans.start("request") as request:
        table.transaction().append(topic, b"1").append(other, b"2").commit()
    first, second, send, _ = spans.ended()
    assert [first.name, second.name, send.name] == [f"create {topic}", f"create {other}", "send"]
    assert {parent_of(span) for span in (first, second, send)} == {id_of(request)}
    assert (first.kind, send.kind) == (SpanKind.PRODUCER, SpanKind.CLIENT)
    assert (messaging(send), links_of(send)) == ({"count": 2}, [id_of(first), id_of(second)])
    assert id_in(stored(client, other)[0].headers) == id_of(second)


def test_each_output_of_a_group_continues_the_trace_of_its_input(spans, client, topic):
    output = client.create_topic(f"{topic}-out").name
    with client.producer(topic) as producer:
        producer.send(b"1")
        producer.send(b"2")
    consumer = client.consumer(topic, group=topic, auto_commit_s=None)
    with consumer, consumer.transaction(records := [next(consumer), next(consumer)]) as transaction:
        for record in records:
            with tracing.process(record):
                transaction.append(output, record.value)
    created = spans.named("create")
    assert [span.context.trace_id for span in created] == [
        span.context.trace_id for span in spans.ended()[:2]
    ]
    ids = [id_in(each.headers) for each in stored(client, output)]
    assert ids == [id_of(span) for span in created] == links_of(spans.one(f"send {output}"))


async def test_a_lost_assignment_is_an_error_of_the_outputs(spans, async_client, topic):
    await async_client.append_keyed(topic, [b"v"])
    async with async_client.consumer(topic, group=topic, auto_commit_s=None) as consumer:
        transaction = consumer.transaction().append("out", (await anext(consumer)).value)
        consumer._member.leave("a test")
        with pytest.raises(AssignmentLost):
            await transaction.commit()
    assert error_of(spans.one("send out")) == "quorumlog.errors.AssignmentLost"


@pytest.mark.parametrize("is_relay_traced", [True, False])
def test_the_outbox_keeps_the_context_of_add(is_relay_traced, spans, client, topic, tmp_path):
    async def add_async():
        async_engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/db")
        async with async_engine.begin() as connection:
            await outbox.add_async(connection, topic, b"2")
        await async_engine.dispose()

    outbox = Outbox(metadata := sql.MetaData())
    engine = sql.create_engine(f"sqlite:///{tmp_path}/db")
    metadata.create_all(engine)
    with spans.start("request") as request:
        with engine.begin() as connection:
            outbox.add(connection, topic, b"1")
        asyncio.run(add_async())
    tracing.disable()
    with engine.begin() as connection:
        outbox.add(connection, topic, b"3")
    if is_relay_traced:
        tracing.enable(spans.provider)
    assert Relay(outbox, engine, client).drain() == 3
    engine.dispose()

    created = spans.named("create")
    assert [parent_of(span) for span in created] == [id_of(request)] * 2
    *traced, untraced = stored(client, topic)
    ids = [id_in(each.headers) for each in traced]
    assert (ids, untraced.headers) == ([id_of(span) for span in created], {})
    assert [links_of(span) for span in spans.named("send")] == [ids] * is_relay_traced
