"""Traces with OpenTelemetry. Needs ``quorumlog[tracing]``.

``hooks`` has the calls that the rest of quorumlog makes, which do nothing by default. ``enable``
replaces them by those of ``spans``. ``contexts`` writes and reads the headers of records. Only the
last two import OpenTelemetry.

Beyond the conventions, spans have the attribute ``messaging.quorumlog.offset``, and for jobs
``messaging.quorumlog.attempt``. A span links to at most 128 senders. The header ``traceparent``
counts as 66 bytes of ``max_record_bytes``.
"""

from contextlib import AbstractContextManager
from typing import TYPE_CHECKING

from quorumlog.errors import ConfigError, InvalidArgument
from quorumlog.tracing import hooks

if TYPE_CHECKING:
    from opentelemetry.trace import TracerProvider

__all__ = ["disable", "enable", "process"]


def enable(provider: "TracerProvider | None" = None) -> None:
    """Create spans in this process, and pass their contexts on in the headers of records.

    Producers and transactions that exist already are not traced.

    Args:
        provider: None: the global one of OpenTelemetry, which the program may also set later.

    Raises:
        ConfigError: OpenTelemetry is not installed.
    """
    try:
        from opentelemetry import trace
    except ImportError as error:
        raise ConfigError(
            "tracing needs OpenTelemetry: run `pip install 'quorumlog[tracing]'`"
        ) from error
    from quorumlog.tracing.spans import OtelTracer

    if not isinstance(provider, trace.TracerProvider | None):
        raise InvalidArgument(
            f"provider must be a TracerProvider or None, not {type(provider).__name__}"
        )
    hooks.tracer = OtelTracer(trace.get_tracer("quorumlog", tracer_provider=provider))


def disable() -> None:
    """Undo :func:`enable`. Producers and transactions that exist already are still traced."""
    hooks.tracer = hooks.NO_TRACER


def process(records: object, *, group: str | None = None) -> AbstractContextManager[object]:
    """Return a span for a ``with`` block that processes ``records``. Without :func:`enable`, it
    does nothing.

    The span of one record continues the trace of its producer, unless another span is current. The
    span of several records has links to their producers. An exception of the block is recorded, and
    passed on.

    A loop needs this call, because an iterator learns of neither an exception nor a ``break``.

    Args:
        records: a record, a job or an event; a list of them; or a batch.
        group: the name of the consumer group, for the attribute of the span. A job has its own.
    """
    return hooks.tracer.process(records, group)
