"""The exceptions of handlers: what is in them, and how they are described."""

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Final

from quorumlog._base.runtime.logger import text_of
from quorumlog._base.scalars import real_number
from quorumlog.errors import (
    QuorumlogError,
    UndecodableEvent,
    UndecodableValue,
)
from quorumlog.protocol.job_headers import delay_ms
from quorumlog.types import RECORD_ID, SUBJECT

_NOTE: Final = "while handling "


class Rejection(Exception):
    """The base class of ``Reject``, which stays in the client because spans name its path."""


class Skipped(Rejection):
    """An operator has told a consumer group to give a record up."""


class RetryLater(Exception):
    """The exception with which a handler or a codec says that its record is not at fault, as when a
    database is down. The record is tried again without a limit, and that costs no attempt. For a
    record that can never succeed, raise ``Reject`` instead.

    Args:
        reason: for the log.
        delay_s: the time until the next call. None: ``retry_delay_s``, doubled up to 10 s.
    """

    delay_s: float | None = None

    def __init__(self, reason: object = "", delay_s: float | timedelta | None = None) -> None:
        super().__init__(reason)
        if isinstance(delay_s, timedelta):
            delay_s = delay_s.total_seconds()
        if delay_s is not None:
            # A deadline minus the present time may be negative, which must not fail the record.
            is_over = (real_number(delay_s) or 0) < 0
            self.delay_s = 0.0 if is_over else delay_ms("delay_s", delay_s) / 1000


def unwrapped(error: BaseException) -> BaseException:
    """The only error of a task group, or else ``error``."""
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    return error


def causes(error: BaseException) -> Iterator[BaseException]:
    """``error``, its causes, and the members of exception groups. An error of quorumlog is the
    client's last word, so its own causes are left out."""
    pending, seen = [error], set()
    while pending:
        each = pending.pop()
        if id(each) in seen:
            continue
        seen.add(id(each))
        yield each
        if isinstance(each, BaseExceptionGroup):
            pending.extend(each.exceptions)
        elif not isinstance(each, QuorumlogError):
            pending.extend(filter(None, [each.__cause__ or each.__context__]))


def postponement(error: BaseException | None) -> RetryLater | None:
    """The ``RetryLater`` that a handler has raised, or its codec, or one of its tasks."""
    if isinstance(error, BaseExceptionGroup):
        return next(filter(None, map(postponement, error.exceptions)), None)
    if isinstance(error, UndecodableValue | UndecodableEvent):
        return postponement(error.__cause__)
    return error if isinstance(error, RetryLater) else None


def uncancelled(error: BaseException) -> BaseException:
    """A CancelledError out of ``work`` would end its task without a word."""
    if not isinstance(error, asyncio.CancelledError):
        return error
    replacement = RuntimeError("a handler or a callback has awaited something that was cancelled")
    replacement.__cause__ = error
    return replacement


def span_of(offsets: Sequence[int]) -> str:
    return f"{offsets[0]}" if len(offsets) == 1 else f"{min(offsets)}-{max(offsets)}"


def name_input(error: BaseException, where: str) -> None:
    """Let the traceback of ``error`` say for which record or batch it was raised."""
    with suppress(AttributeError, TypeError):  # its class may be frozen
        if input_of(error) != where:
            error.add_note(_NOTE + where)


def input_of(error: BaseException) -> str | None:
    notes = [each for each in getattr(error, "__notes__", ()) if str(each).startswith(_NOTE)]
    return notes[-1].removeprefix(_NOTE) if notes else None


def reason_of(error: BaseException, headers: Mapping[str, object]) -> str:
    """The reason in the dead letter of a record with ``headers``."""
    error = unwrapped(error)
    if isinstance(error, Rejection):
        return text_of(error)
    return type(error).__name__ if is_personal(headers) else with_message(error)


def is_personal(headers: Mapping[str, object]) -> bool:
    """Whether the record is an event with a subject. The message of an exception may quote its
    data, and would still be readable after the subject is forgotten."""
    return SUBJECT in headers and RECORD_ID in headers


def with_message(error: BaseException) -> str:
    return f"{type(error).__name__}: {text_of(error)}".removesuffix(": ")
