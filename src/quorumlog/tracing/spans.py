"""Implements the hooks with OpenTelemetry, by its semantic conventions for messaging spans.

The client calls the *hooks* (``hooks.py``), which do nothing until ``tracing.enable`` installs an
``OtelTracer``. A span that sends records *stamps* them: it puts its context into their headers. The
spans that receive and process the records link to that context.

Each method works inside a guard that swallows exceptions. The ``return`` after the block is the
result for that case.
"""

import traceback
from collections.abc import Iterable, Mapping, Sequence
from contextvars import Token
from typing import Any, Final, Self, TypeVar

from opentelemetry import context, trace
from opentelemetry.trace import SpanKind

from quorumlog._base.runtime.logger import error_text, get_logger
from quorumlog.log.format.records import record_data
from quorumlog.tracing.contexts import contexts_in, has_context, headers_of
from quorumlog.tracing.hooks import NO_SPAN, Batch, Headers, Outgoing, Span, Tracer
from quorumlog.types import RecordData, RecordLike

T = TypeVar("T")

_log = get_logger(__name__)

# The conventions are not stable yet, so all their names are here.
_SYSTEM: Final = {
    "messaging.system.name": "quorumlog",
    "messaging.system": "quorumlog",  # the earlier name, which other instrumentations still use
}
_OPERATION_NAME: Final = "messaging.operation.name"
_OPERATION_TYPE: Final = "messaging.operation.type"
_TOPIC: Final = "messaging.destination.name"
_PARTITION: Final = "messaging.destination.partition.id"
_GROUP: Final = "messaging.consumer.group.name"
_COUNT: Final = "messaging.batch.message_count"
_OFFSET: Final = "messaging.quorumlog.offset"
_ATTEMPT: Final = "messaging.quorumlog.attempt"
_ERROR_TYPE: Final = "error.type"
_EXCEPTION_TYPE: Final = "exception.type"
_STACKTRACE: Final = "exception.stacktrace"


class _Guard:
    """A context manager that keeps the exceptions of samplers and processors from the program.

    It logs only the first one: the cause is usually the same for each record.
    """

    __slots__ = ("_has_failed",)

    def __init__(self) -> None:
        self._has_failed = False

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        if not isinstance(error, Exception):
            return False
        if not self._has_failed:
            self._has_failed = True
            _log.warning("tracing_failed", error=error_text(error), exc_info=error)
        return True


class OtelTracer(Tracer):
    """The ``Tracer`` that begins spans of OpenTelemetry."""

    __slots__ = ("_guard", "_tracer")

    def __init__(self, tracer: trace.Tracer) -> None:
        self._tracer = tracer
        self._guard = _Guard()

    def send(self, topic: str) -> Span:
        with self._guard:
            return self._start("send", SpanKind.PRODUCER, {_TOPIC: topic})
        return NO_SPAN

    def create(self, topic: str, headers: Headers) -> Span:
        with self._guard:
            if not has_context(headers):
                return self._start("create", SpanKind.PRODUCER, {_TOPIC: topic})
        return NO_SPAN

    def outgoing(self) -> Outgoing:
        return _OtelOutgoing(self)

    def send_created(self, topics: Sequence[str], headers: Sequence[Headers]) -> Span:
        """Begin to send records that have their contexts. Both lists have an item for each."""
        with self._guard:
            attributes = {_TOPIC: _common(topics), _COUNT: len(topics)}
            return self._start("send", SpanKind.CLIENT, attributes, contexts_in(headers))
        return NO_SPAN

    def receive(self, topic: str, partition: int | None, group: str | None = None) -> Span:
        with self._guard:
            attributes = {_TOPIC: topic, _PARTITION: _text(partition), _GROUP: group}
            return self._start("receive", SpanKind.CLIENT, attributes)
        return NO_SPAN

    def process(self, records: object, group: str | None = None) -> Span:
        with self._guard:
            attributes, headers = _described(records)
            if group is not None:
                attributes[_GROUP] = group
            links = contexts_in(headers)
            parent = None
            # The span of a single record continues the record's trace, unless a span is current.
            is_root = not trace.get_current_span().get_span_context().is_valid
            if links and is_root and _COUNT not in attributes:
                parent = trace.set_span_in_context(trace.NonRecordingSpan(links[0]))
            return self._start("process", SpanKind.CONSUMER, attributes, links, parent)
        return NO_SPAN

    def _start(
        self,
        operation: str,
        kind: SpanKind,
        attributes: Mapping[str, Any],
        links: Sequence[trace.SpanContext] = (),
        parent: context.Context | None = None,
    ) -> Span:
        """Attributes that are None are left out. Without ``parent``, it is the current span."""
        topic = attributes.get(_TOPIC)
        span = self._tracer.start_span(
            operation if topic is None else f"{operation} {topic}",
            parent,
            kind,
            {**_SYSTEM, _OPERATION_NAME: operation, _OPERATION_TYPE: operation}
            | _known(attributes),
            [trace.Link(each) for each in links],
        )
        return _OtelSpan(span, self._guard)


class _OtelSpan(Span):
    """A ``Span`` that wraps one of OpenTelemetry. In a ``with`` block, it is the current span."""

    __slots__ = ("_guard", "_span", "_token")

    def __init__(self, span: trace.Span, guard: _Guard) -> None:
        self._span = span
        self._guard = guard
        self._token: Token[context.Context] | None = None

    def __enter__(self) -> Self:
        with self._guard:
            self._token = context.attach(trace.set_span_in_context(self._span))
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        with self._guard:
            if self._token is not None:
                context.detach(self._token)
        self.end(error)

    def end(self, error: BaseException | None = None) -> None:
        span = self._span
        with self._guard:
            # GeneratorExit only means that the program has stopped to iterate.
            if error is not None and not isinstance(error, GeneratorExit) and span.is_recording():
                _record(span, error)
            span.end()

    def stamp(self, headers: Headers) -> Headers:
        with self._guard:
            if has_context(headers):
                self._link([headers])
            else:
                return _merged(headers, headers_of(self._span))
        return headers

    def stamp_all(self, records: Iterable[RecordLike]) -> list[RecordData]:
        data = [record_data(record) for record in records]
        with self._guard:
            self._span.set_attribute(_COUNT, len(data))
            self._link(filter(has_context, [each.headers for each in data if each.headers]))
            own = headers_of(self._span)
            return [
                RecordData(
                    each.value, each.key, _merged(each.headers, own), timestamp=each.timestamp
                )
                for each in data
            ]
        return data

    def received(self, batches: Sequence[Batch]) -> None:
        with self._guard:
            if self._span.is_recording():
                headers = [each for batch in batches for each in batch.headers()]
                first = batches[0].start if batches else None
                self._span.set_attributes(_known({_COUNT: len(headers), _OFFSET: first}))
                self._link(headers)

    def set_position(self, partition: int | None, offset: int | None) -> None:
        with self._guard:
            self._span.set_attributes(_known({_PARTITION: _text(partition), _OFFSET: offset}))

    def _link(self, headers: Iterable[Headers]) -> None:
        for each in contexts_in(headers):
            self._span.add_link(each)


class _OtelOutgoing(Outgoing):
    """The records that are sent together later. Each has a context of its own, and the span that
    sends them links to all of these.
    """

    __slots__ = ("_headers", "_topics", "_tracer")

    def __init__(self, tracer: OtelTracer) -> None:
        self._tracer = tracer
        self._topics: list[str] = []
        self._headers: list[Headers] = []

    def create(self, topic: str, headers: Headers) -> Headers:
        span = self._tracer.create(topic, headers)
        headers = span.stamp(headers)
        span.end()
        self.forward(topic, headers)
        return headers

    def forward(self, topic: str, headers: Headers) -> None:
        self._topics.append(topic)
        self._headers.append(headers)

    def send(self) -> Span:
        return self._tracer.send_created(self._topics, self._headers) if self._topics else NO_SPAN


def _merged(headers: Headers, own: Mapping[str, bytes]) -> Headers:
    """Return ``headers`` with the context ``own``. A context that they have already is kept."""
    if headers is None:
        return own or None
    if isinstance(headers, Mapping) and not has_context(headers):
        return {**headers, **own}
    return headers


def _described(processed: Any) -> tuple[dict[str, Any], Sequence[Headers]]:
    """The attributes for the argument of ``process``, and the headers of its records."""
    if callable(getattr(processed, "headers", None)):
        headers = processed.headers()
        return {**_place([processed]), _OFFSET: processed.start, _COUNT: len(headers)}, headers
    if isinstance(processed, Sequence) and not hasattr(processed, "headers"):
        records = [_record_in(each) for each in processed]
        return {**_place(records), _COUNT: len(records)}, [each.headers for each in records]
    record = _record_in(processed)
    attributes = {
        **_place([record]),
        _OFFSET: record.offset,
        _GROUP: getattr(processed, "group", None),
        _ATTEMPT: getattr(processed, "attempt", None),
    }
    return attributes, [record.headers]


def _record_in(item: Any) -> Any:
    """Jobs and events contain their records."""
    return getattr(item, "record", item)


def _place(records: Sequence[object]) -> dict[str, str | None]:
    """The topic and partition of all ``records``. Those of an event store have neither."""
    topic = _common(getattr(each, "topic", None) for each in records)
    partition = _common(getattr(each, "partition", None) for each in records)
    return {_TOPIC: topic, _PARTITION: None if topic is None else _text(partition)}


def _common(values: Iterable[T]) -> T | None:
    different = set(values)
    return different.pop() if len(different) == 1 else None


def _text(partition: int | None) -> str | None:
    return None if partition is None else str(partition)


def _known(attributes: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in attributes.items() if value is not None}


def _record(span: trace.Span, error: BaseException) -> None:
    """Like ``span.record_exception``, without the message, which may contain keys and values. The
    stack has no lines of source code, because reading them would block."""
    kind = type(error)
    name = f"{kind.__module__}.{kind.__qualname__}".removeprefix("builtins.")
    frames = [
        f'  File "{frame.f_code.co_filename}", line {line}, in {frame.f_code.co_name}'
        for frame, line in traceback.walk_tb(error.__traceback__)
    ]
    stack = "\n".join(["Traceback (most recent call last):", *frames, name])
    span.set_status(trace.StatusCode.ERROR)
    span.set_attribute(_ERROR_TYPE, name)
    span.add_event("exception", {_EXCEPTION_TYPE: name, _STACKTRACE: stack})
