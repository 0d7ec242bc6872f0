"""Tracing that is off, that samples nothing, or whose SDK fails."""

import subprocess
import sys
import threading

import pytest
from opentelemetry import baggage, context, trace
from opentelemetry.sdk.trace import SpanProcessor, TracerProvider, sampling
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter, SpanExportResult

from quorumlog import AsyncProducer, ConfigError, InvalidArgument, tracing
from support.spans import Spans

pytestmark = pytest.mark.usefixtures("spans")


def use_everything(client, topic):
    """Returns the headers of the records that were appended."""

    def handle(job):
        stop.set()

    with client.producer(topic) as producer:
        producer.send(b"0")
        producer.send_many([b"1"])
    client.append_keyed(topic, [b"2"])
    client.table("own").transaction().append(topic, b"3").commit()
    stop = threading.Event()
    with client.queue(topic, topic) as queue:
        queue.work(handle, stop=stop)
    records = list(client.consumer(topic, follow=False))
    assert [record.value for record in records] == [b"0", b"1", b"2", b"3"]
    with pytest.raises(KeyError), tracing.process(records):
        raise KeyError
    return [record.headers for record in records]


@pytest.mark.long
def test_without_tracing_there_are_no_spans_and_no_headers(spans, client, async_client, topic):
    tracing.disable()
    with spans.start("request"):
        assert use_everything(client, topic) == [{}] * 4
    assert [span.name for span in spans.ended()] == ["request"]
    assert type(async_client.producer(topic)) is AsyncProducer


@pytest.mark.long
def test_without_tracing_opentelemetry_is_not_imported():
    program = (
        "import sys, quorumlog.cli.main, quorumlog.projections\n"
        "from quorumlog import Client, Node, tracing\n"
        "with tracing.process([]): Client().producer('t')\n"
        "sys.exit('opentelemetry' in sys.modules)"
    )
    subprocess.run([sys.executable, "-c", program], check=True)


def test_without_an_sdk_there_are_no_headers(client, topic):
    tracing.enable(trace.NoOpTracerProvider())
    assert use_everything(client, topic) == [{}] * 4


def test_records_that_are_not_sampled_say_so_and_have_no_baggage(client, topic):
    spans = Spans(sampler=sampling.ALWAYS_OFF)
    tracing.enable(spans.provider)
    token = context.attach(baggage.set_baggage("user", "ann"))
    headers = use_everything(client, topic)
    context.detach(token)
    assert [list(each) for each in headers] == [["traceparent"]] * 4
    assert {int(each["traceparent"][-2:], 16) & trace.TraceFlags.SAMPLED for each in headers} == {0}
    assert spans.ended() == []


@pytest.mark.parametrize("method", ["on_start", "on_end"])
def test_a_failing_processor_is_logged_once(method, client, topic, caplog):
    def fail(*arguments, **named):
        raise RuntimeError

    # Newer releases of the SDK catch the exceptions of processors that are added later.
    failing = type("Failing", (SpanProcessor,), {method: fail})()
    tracing.enable(TracerProvider(shutdown_on_exit=False, active_span_processor=failing))
    use_everything(client, topic)
    assert [each.event for each in caplog.records if each.levelname != "INFO"] == ["tracing_failed"]


def test_an_exporter_that_hangs_delays_nothing(client, topic):
    class Hanging(SpanExporter):
        def export(self, spans):
            has_begun.set()
            may_end.wait()
            return SpanExportResult.SUCCESS

    has_begun, may_end = threading.Event(), threading.Event()
    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(
        BatchSpanProcessor(Hanging(), max_queue_size=1, max_export_batch_size=1)
    )
    tracing.enable(provider)
    try:
        provider.get_tracer("program").start_span("first").end()
        assert has_begun.wait(30)
        use_everything(client, topic)
    finally:
        may_end.set()
        provider.shutdown()


def test_processing_something_else_runs_the_block_without_a_span(spans, caplog):
    records = iter([1])
    with tracing.process(records):
        assert list(records) == [1]
    assert spans.ended() == []
    assert "tracing_failed" in caplog.text


def test_enable_says_what_is_wrong(monkeypatch):
    with pytest.raises(InvalidArgument, match="TracerProvider or None, not bool"):
        tracing.enable(True)
    monkeypatch.setitem(sys.modules, "opentelemetry", None)
    with pytest.raises(ConfigError, match=r"quorumlog\[tracing\]"):
        tracing.enable()
