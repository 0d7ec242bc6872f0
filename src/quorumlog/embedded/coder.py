"""Applies the codec of an embedded log, which turns the values of a program into bytes and back.

The log itself stores only bytes. If it was opened with ``codec=``, its public methods pass values
through a :class:`Coder` on the way in and out. Only such logs import this module.

A value that cannot be decoded raises UndecodableValue, and the program may continue with the next
record. A generator ends with its first exception, so the iterators here are classes.
"""

from collections.abc import AsyncGenerator, AsyncIterator, Generator, Iterable, Iterator
from typing import Any, Generic, Self, TypeVar, cast

from quorumlog._base.runtime.checks import many_records
from quorumlog._base.signal_handlers import reraise_interruption
from quorumlog.codec import Codec, encoded, encoded_item
from quorumlog.errors import ConfigError, InvalidArgument, UndecodableValue
from quorumlog.types import Record, RecordLike, VersionedRecord

R = TypeVar("R", Record[Any], VersionedRecord[Any])


class Coder:
    """The codec of one log, with the functions that apply it to records."""

    def __init__(self, codec: Codec[Any]) -> None:
        if not all(callable(getattr(codec, name, None)) for name in ("encode", "decode")):
            raise ConfigError(
                f"codec must be a Codec, for example quorumlog.JSON, not {type(codec).__name__}"
            )
        self._codec = codec

    def encode(self, value: object) -> bytes | None:
        return encoded(self._codec, value)

    def encode_all(self, records: Iterable[object]) -> Iterator[RecordLike]:
        if not isinstance(records, Iterable):
            raise InvalidArgument(f"records must be a list, not {type(records).__name__}")
        return (encoded_item(self._codec, record) for record in many_records(records))

    def decode(self, record: R) -> R:
        """A copy of ``record`` with the decoded value. A tombstone stays as it is. Raises
        UndecodableValue."""
        if record.value is None:
            return record
        try:
            value = self._codec.decode(record.value)
        except Exception as error:
            reraise_interruption(error)
            raise UndecodableValue(record, type(error).__name__) from error
        kind = type(record)
        decoded = tuple.__new__(kind, (record.offset, value) + record[2:])  # noqa: RUF005  # faster
        # A record with an event time has a subclass, which keeps that time in an attribute.
        if kind is not Record and kind is not VersionedRecord:
            decoded.__dict__ = record.__dict__
        return decoded

    def decode_all(self, records: Iterator[R]) -> Iterator[R]:
        """Unlike a generator, the result continues after UndecodableValue."""
        return _Decoded(self, records)

    def decode_async(self, records: AsyncIterator[R]) -> AsyncIterator[R]:
        """As ``decode_all``, for asyncio."""
        return _AsyncDecoded(self, records)


class _Decoded(Generic[R]):
    """An iterator over decoded records. ``close`` ends the read of ``_records``, as it does for a
    log without a codec."""

    def __init__(self, coder: Coder, records: Iterator[R]) -> None:
        self._coder = coder
        self._records: Iterator[R] = records
        self._next: R | None = None
        """Stays here while it is decoded, in case a signal handler interrupts that."""

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> R:
        if self._next is None:
            for record in self._records:  # after a call of `next`, a signal handler could run
                self._next = record
                break
            else:
                raise StopIteration
        try:
            decoded = self._coder.decode(self._next)
        except UndecodableValue:
            self._next = None
            raise
        self._next = None
        return decoded

    def close(self) -> None:
        self._next = None
        cast(Generator[Any, None, None], self._records).close()


class _AsyncDecoded(Generic[R]):
    """An asynchronous iterator over decoded records."""

    def __init__(self, coder: Coder, records: AsyncIterator[R]) -> None:
        self._coder = coder
        self._records: AsyncIterator[R] = records

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> R:
        return self._coder.decode(await anext(self._records))

    async def aclose(self) -> None:
        await cast(AsyncGenerator[Any, None], self._records).aclose()
