"""The spans of consumers and handlers."""

import asyncio
import json
import subprocess
import sys
import threading

import pytest
from opentelemetry import trace
from opentelemetry.trace import SpanKind

from quorumlog import JSON, RecordData, Reject, UnknownTopic, tracing
from quorumlog.eventstore import NewEvent
from quorumlog.projections import Projection, ProjectionRunner
from quorumlog.tracing.contexts import MAX_LINKS
from support.spans import FOREIGN, error_of, id_in, id_of, links_of, messaging, parent_of
from support.waiting import wait_for


def of_span(number):
    return RecordData(b"1", headers={"traceparent": b"00-%032x-%016x-01" % (7, number)})


def append(client, topic, *records):
    """Append one batch without tracing."""
    transaction = client.table("own").transaction()._untraced()
    for record in records:
        transaction.append(topic, record.value, headers=record.headers)
    transaction.commit()


RECORDS = [of_span(1), of_span(2), of_span(1), RecordData(b"1")]

CONSUMERS = {
    "plain": lambda client, topic: client.consumer(topic),
    "topics": lambda client, topic: client.consumer([topic]),
    "group": lambda client, topic: client.consumer(topic, group=topic, auto_commit_s=5),
}


def check_received(spans, topic, kind, request):
    span = spans.one("receive")
    assert (span.name, span.kind, links_of(span)) == (f"receive {topic}", SpanKind.CLIENT, [1, 2])
    group = {"group": topic} if kind == "group" else {}
    assert messaging(span) == {"partition": "0", "offset": 0, "count": 4, **group}
    assert parent_of(span) == id_of(request)


@pytest.mark.parametrize("kind", CONSUMERS)
async def test_a_batch_has_one_span_with_links(kind, spans, client, async_client, topic):
    append(client, topic, *RECORDS)
    async with CONSUMERS[kind](async_client, topic) as consumer:
        with spans.start("request") as request:
            await anext(consumer)
            assert trace.get_current_span() is request
            assert len((await consumer.next_batch()).values()) == 3
    check_received(spans, topic, kind, request)


@pytest.mark.parametrize("kind", [*CONSUMERS, "fetch"])
def test_the_span_of_the_reading_thread_is_the_parent(kind, spans, client, topic):
    append(client, topic, *RECORDS)
    if kind == "fetch":
        with spans.start("request") as request:
            client.fetch(topic, 0)
    else:
        with CONSUMERS[kind](client, topic) as consumer, spans.start("request") as request:
            next(consumer)
    check_received(spans, topic, kind, request)


@pytest.mark.parametrize("kind", CONSUMERS)
def test_an_error_of_reading_is_recorded_and_a_time_limit_is_not(kind, spans, client, topic):
    append(client, topic, *RECORDS)
    with pytest.raises(UnknownTopic), CONSUMERS[kind](client, topic) as consumer:  # noqa: PT012
        consumer.next_batch()
        assert consumer.getmany(0.001) == []
        client.delete_topic(topic)
        next(consumer)
    assert [error_of(span) for span in spans.ended()] == [None, "quorumlog.errors.UnknownTopic"]


def test_the_links_of_a_span_are_limited(spans, client, topic):
    append(client, topic, *map(of_span, range(1, MAX_LINKS + 10)))
    client.fetch(topic, 0)
    span = spans.one("receive")
    assert (links_of(span), span.dropped_links) == (list(range(1, MAX_LINKS + 1)), 0)


def test_processing_a_record_continues_its_trace(spans, client, topic):
    append(client, topic, RecordData(b"1", headers=FOREIGN))
    (record,) = client.consumer(topic, follow=False)
    with tracing.process(record, group="g"), client.producer(topic) as producer:
        producer.send(b"2")
    assert not trace.get_current_span().get_span_context().is_valid
    span = spans.one("process")
    assert (span.name, span.kind) == (f"process {topic}", SpanKind.CONSUMER)
    assert (span.context.trace_id, parent_of(span), links_of(span)) == (7, 8, [8])
    assert messaging(span) == {"partition": "0", "offset": 0, "group": "g"}
    assert parent_of(spans.one("send")) == id_of(span)
    (result,) = client.consumer(topic, start=1, follow=False)
    assert result.headers["tracestate"] == FOREIGN["tracestate"]

    with spans.start("request") as request, tracing.process(record):
        pass
    nested = spans.named("process")[1]
    assert (parent_of(nested), links_of(nested)) == (id_of(request), [8])


def test_processing_several_records_links_to_them(spans, client, topic):
    append(client, topic, *RECORDS)
    (batch,) = client.consumer(topic, follow=False, codec=JSON).batches()
    for records in (batch, batch.records(), []):
        with tracing.process(records):
            pass
    assert [(parent_of(each), links_of(each), messaging(each)) for each in spans.named("proc")] == [
        (None, [1, 2], {"partition": "0", "offset": 0, "count": 4}),
        (None, [1, 2], {"partition": "0", "count": 4}),
        (None, [], {"count": 0}),
    ]


def test_an_invalid_context_is_ignored(spans, client, topic, caplog):
    parents = [
        b"",
        b"\xff" * 55,
        b"00-%032x-%016x-01" % (0, 0),
        FOREIGN["traceparent"] + b" " * 512,
    ]
    headers = [{"traceparent": each} for each in parents]
    headers.append({**FOREIGN, "tracestate": b",".join(b"k%d=%040d" % (n, n) for n in range(20))})
    append(client, topic, *(RecordData(b"1", headers=each) for each in headers))
    for record in client.consumer(topic, follow=False):
        with tracing.process(record):
            pass
    processed = spans.named("process")
    assert [parent_of(span) for span in processed] == [None, None, None, None, 8]
    assert not processed[-1].context.trace_state
    assert "tracing_failed" not in caplog.text


async def test_each_attempt_of_a_job_has_a_span(spans, async_client, topic):
    async def handle(job):
        with spans.start("query"):
            pass
        if job.attempt == 1:
            raise KeyError
        if job.attempt == 2:
            await asyncio.Event().wait()
        stop.set()

    stop = asyncio.Event()
    await async_client.append_keyed(topic, [b"v"])
    async with async_client.queue(topic, topic) as queue:
        await queue.work(handle, retry_delay_s=0, timeout_s=0.01, stop=stop)
    attempts = spans.named(f"process {topic}")
    place = {"partition": "0", "offset": 0, "group": topic}
    assert [messaging(span) for span in attempts] == [
        {**place, "attempt": 1, "error": "KeyError"},
        {**place, "attempt": 2, "error": "TimeoutError"},
        {**place, "attempt": 3},
    ]
    assert [parent_of(span) for span in attempts] == [id_of(spans.one("send"))] * 3
    assert [parent_of(span) for span in spans.named("query")] == list(map(id_of, attempts))


@pytest.mark.long
def test_a_handler_in_a_thread_continues_the_trace_also_after_a_redrive(spans, client, topic):
    def handle(job):
        with spans.start("query"):
            stop.set()
        raise Reject("no")

    client.append_keyed(topic, [b"v"])
    sent, group = id_of(spans.one("send")), client.group(topic)
    for _ in range(2):
        stop = threading.Event()
        with client.queue(topic, topic) as queue:
            queue.work(handle, stop=stop)
        (letter,) = wait_for("a dead letter", lambda: list(group.dead_letters(topic)))
        assert id_in(letter.record.headers) == sent
        assert group.redrive(topic) == 1
    attempts = spans.named(f"process {topic}")
    rejected = "quorumlog.client.groups.jobs.Reject"
    assert [(parent_of(span), error_of(span)) for span in attempts] == [(sent, rejected)] * 2
    assert [parent_of(span) for span in spans.named("query")] == list(map(id_of, attempts))


@pytest.mark.parametrize("stream", ["account", None])
def test_the_handler_of_a_projection_continues_the_trace(spans, client, topic, tmp_path, stream):
    projection = Projection("totals")

    @projection.on("paid")
    def paid(event, database):
        with spans.start("query"):
            assert event.metadata == {}

    with client.event_store(topic) as store:
        store.append(stream, NewEvent({}, "paid", tags=["x"]))
        ProjectionRunner(projection, store, tmp_path / "db").catch_up()
    span = spans.one("process")
    assert messaging(span) == {"offset": 0, "group": "totals"}
    assert (parent_of(span), parent_of(spans.one("query"))) == (
        id_of(spans.one("send")),
        id_of(span),
    )


TASKS = """
import os, signal
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, ConsoleSpanExporter
from quorumlog import tracing

tracing.enable()
provider = TracerProvider()
provider.add_span_processor(BatchSpanProcessor(ConsoleSpanExporter()))
trace.set_tracer_provider(provider)

def handle(job):
    os.kill(os.getpid(), signal.SIGTERM)
"""


@pytest.mark.long
def test_the_module_of_a_handler_enables_tracing_for_work(node, client, topic, tmp_path):
    append(client, topic, of_span(1))
    (tmp_path / "tasks.py").write_text(TASKS)
    work = f"work tasks:handle --topic {topic} --group {topic} --server {node.address}"
    command = [sys.executable, "-m", "quorumlog", *work.split()]
    span = json.loads(subprocess.check_output(command, cwd=tmp_path))
    assert (span["name"], int(span["parent_id"], 16)) == (f"process {topic}", 1)
