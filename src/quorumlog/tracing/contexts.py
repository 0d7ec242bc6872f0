"""The context of a span in the headers of a record, in the format of W3C Trace Context.

The program's global propagator is not used. It also writes baggage, which may be personal data,
and a log keeps headers as long as their records.
"""

from collections.abc import Iterable, Mapping
from typing import Final

from opentelemetry import trace
from opentelemetry.context import Context
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from quorumlog.tracing.hooks import Headers
from quorumlog.types import TRACE_HEADERS, TRACE_PARENT

MAX_LINKS: Final = 128
"""The SDK keeps this number of links of a span by default."""

MAX_HEADER_BYTES: Final = 512
"""A longer header is neither written nor read."""

_W3C: Final = TraceContextTextMapPropagator()


def headers_of(span: trace.Span) -> dict[str, bytes]:
    """Return the headers with the context of ``span``. Without an SDK, there may be none."""
    texts: dict[str, str] = {}
    _W3C.inject(texts, trace.set_span_in_context(span, Context()))
    return {name: text.encode() for name, text in texts.items() if len(text) <= MAX_HEADER_BYTES}


def has_context(headers: Headers) -> bool:
    return isinstance(headers, Mapping) and TRACE_PARENT in headers


def contexts_in(headers_of_records: Iterable[Headers]) -> list[trace.SpanContext]:
    """Return the first ``MAX_LINKS`` different contexts, without those that are invalid."""
    found: dict[bytes | str, Mapping[str, bytes | str]] = {}
    for headers in headers_of_records:
        if headers and isinstance(parent := headers.get(TRACE_PARENT), bytes | str):
            found[parent] = headers
            if len(found) == MAX_LINKS:
                break
    return [context for context in map(_context_in, found.values()) if context.is_valid]


def _context_in(headers: Mapping[str, bytes | str]) -> trace.SpanContext:
    texts = {
        name: value if isinstance(value, str) else value.decode(errors="replace")
        for name in TRACE_HEADERS
        if isinstance(value := headers.get(name), bytes | str) and len(value) <= MAX_HEADER_BYTES
    }
    return trace.get_current_span(_W3C.extract(texts, Context())).get_span_context()
