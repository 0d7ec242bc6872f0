"""The calls through which quorumlog reports its work. These classes do nothing.

Callers read ``hooks.tracer`` each time, because ``enable`` replaces it. No method raises an error
of OpenTelemetry, and none checks the arguments of the program: invalid headers are returned as they
are, so that the program gets the same error as without tracing.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final, Protocol, Self, TypeAlias, TypeVar

from quorumlog.types import RecordData, RecordLike

Headers: TypeAlias = Mapping[str, bytes | str] | None
Records = TypeVar("Records", bound=Iterable[RecordLike])


class Batch(Protocol):
    """The part of a ``ConsumedBatch`` that is needed here."""

    @property
    def start(self) -> int: ...

    def headers(self) -> Sequence[Mapping[str, bytes]]: ...


class Span:
    """One operation. Call :meth:`end`, or use ``with``, which also makes the span current."""

    __slots__ = ()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        pass

    def end(self, error: BaseException | None = None) -> None:
        pass

    def stamp(self, headers: Headers) -> Headers:
        """Return the headers of a record with the context of this span. If they have a context
        already, they keep it, and the span links to it."""
        return headers

    def stamp_all(self, records: Records) -> Records | list[RecordData]:
        """As :meth:`stamp`, for several records. Raises InvalidArgument if one is not a record."""
        return records

    def received(self, batches: Sequence[Batch]) -> None:
        """Link to the contexts of the records that the program gets."""

    def set_position(self, partition: int | None, offset: int | None) -> None:
        """Note where the record is, or the first of several."""


NO_SPAN: Final = Span()


class Outgoing:
    """The records of a transaction, which are added one by one and sent together."""

    __slots__ = ()

    def create(self, topic: str, headers: Headers) -> Headers:
        """Add a new record, and return its headers with a context."""
        return headers

    def forward(self, topic: str, headers: Headers) -> None:
        """Add a record that was created earlier."""

    def send(self) -> Span:
        """Begin the span of a commit, if there are records."""
        return NO_SPAN


NO_OUTGOING: Final = Outgoing()


class Tracer:
    """Begins spans. The methods have the names of the operations in the conventions for
    messaging."""

    __slots__ = ()

    def send(self, topic: str) -> Span:
        return NO_SPAN

    def create(self, topic: str, headers: Headers) -> Span:
        """For a record that is sent later. There is no span if it has a context already."""
        return NO_SPAN

    def outgoing(self) -> Outgoing:
        return NO_OUTGOING

    def receive(self, topic: str, partition: int | None, group: str | None = None) -> Span:
        return NO_SPAN

    def process(self, records: object, group: str | None = None) -> Span:
        """The arguments are those of :func:`quorumlog.tracing.process`."""
        return NO_SPAN


NO_TRACER: Final = Tracer()

tracer: Tracer = NO_TRACER
