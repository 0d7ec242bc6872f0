"""The loggers of all modules. Events have values, and standard ``logging`` handles them.

A library must not write to the output of a program. So the logger ``quorumlog`` drops all events
until the program configures ``logging``.

Nodes log in the event loop and during elections. So logging never raises an error: if the disk is
full, the reader of the output has ended, or a value cannot be formatted, only the line is lost.
"""

import logging
import sys
import traceback
from collections.abc import Callable, MutableMapping
from contextlib import suppress
from typing import Any, Final

from quorumlog._base.quoting import escaped
from quorumlog._base.signal_handlers import reraise_interruption
from quorumlog.errors import QuorumlogError

ROOT: Final = "quorumlog"
"""The parent of the loggers of all modules."""

_LEVELS: Final = {
    "debug": logging.DEBUG,
    "info": logging.INFO,
    "warning": logging.WARNING,
    "error": logging.ERROR,
}
_PLAIN: Final = (str, int, float, bool, list, tuple, dict, type(None))
_CALLER_LEVEL: Final = 5
"""The caller is above ``_write_record``, ``_process``, ``_write`` and a method such as ``info``."""

logging.getLogger(ROOT).addHandler(logging.NullHandler())


class Logger:
    """Logs events with values, as ``structlog`` loggers do.

    If a handler of the program blocks, so does the caller. Beside ``exc_info``, the value
    ``describe`` names a function that replaces :func:`error_text`.
    """

    __slots__ = ("_target",)

    def __init__(self, target: logging.Logger) -> None:
        self._target = target

    def debug(self, event: str, /, **values: Any) -> None:
        self._write("debug", event, values)

    def info(self, event: str, /, **values: Any) -> None:
        self._write("info", event, values)

    def warning(self, event: str, /, **values: Any) -> None:
        self._write("warning", event, values)

    def error(self, event: str, /, **values: Any) -> None:
        self._write("error", event, values)

    def exception(self, event: str, /, **values: Any) -> None:
        """Log an error with the traceback of the present exception."""
        self._write("error", event, {"exc_info": True, **values})

    def _write(self, method: str, event: str, values: dict[str, Any]) -> None:
        try:
            self._process(method, {**values, "event": event})
        except Exception as error:
            reraise_interruption(error)
            # A handler or filter of the program failed, perhaps because of one of the values. If
            # the output does not work at all, this fails as well.
            with suppress(Exception):
                lost = {"event": "log_line_lost", "lost": event, "error": text_of(error)}
                self._process("error", lost)

    def _process(self, method: str, values: dict[str, Any]) -> None:
        if not PROCESSORS:
            _write_record(self._target, method, values)
            return
        from structlog import DropEvent  # not at the top: it takes longer to import than a client

        with suppress(DropEvent):
            for processor in PROCESSORS:
                values = processor(self._target, method, values)
            _write_record(self._target, method, values)


def get_logger(name: str) -> Logger:
    """Return the logger of the module ``name``."""
    return Logger(logging.getLogger(name))


def set_level(name: str) -> None:
    """Set the lowest level to log in the whole process: ``debug``, ``info``, ``warning`` or
    ``error``."""
    logging.getLogger(ROOT).setLevel(_LEVELS[name])


def text_of(value: object) -> str:
    """Return ``str(value)``, or a replacement if ``__str__`` raises an exception."""
    try:
        return str(value)
    except Exception:
        return f"<{type(value).__name__} without a text>"


def _write_record(logger: logging.Logger, method: str, values: MutableMapping[str, Any]) -> None:
    """Pass an event to ``logging``.

    The message of the record is the event with its values as ``key=value``. The record also has the
    attributes ``event`` and ``values``, for formatters that write JSON.
    """
    level = _LEVELS[method]
    if logger.isEnabledFor(level):
        event = values.pop("event")
        failure = values.pop("exc_info", None)
        describe = values.pop("describe", error_text)
        error = sys.exception() if failure is True else failure
        if error is not None and "error" in values:
            values["error"] = describe(error)
        plain = {
            key: value if isinstance(value, _PLAIN) else text_of(value)
            for key, value in values.items()
        }
        message = " ".join([event, *(f"{key}={_quoted(value)}" for key, value in plain.items())])
        path, line, function, _ = logger.findCaller(stacklevel=_CALLER_LEVEL)
        record = logger.makeRecord(
            logger.name,
            level,
            path,
            line,
            message,
            (),
            None,
            function,
            {"event": event, "values": plain},
        )
        if error is not None:
            # As text, because formatters may print exc_info with local variables, which can contain
            # records.
            record.exc_text = traceback_text(error, describe)
        logger.handle(record)


PROCESSORS: Final[list[Any]] = []
"""Processors of structlog that see each event before ``logging`` does. Tests add them."""


def error_text(error: BaseException) -> str:
    """Return the text of ``error`` for a log line.

    For exceptions other than those of quorumlog and of the system, this is only the type. Their
    text often contains the arguments of a function, for example that of ``int(value)``.
    """
    is_known = isinstance(error, QuorumlogError | OSError)
    return (escaped(text_of(error)) if is_known else "") or type(error).__qualname__


def traceback_text(
    error: BaseException, describe: Callable[[BaseException], str] = error_text
) -> str:
    """Return the traceback of ``error`` and of its causes, by default without user data."""
    parts: list[str] = []
    seen: set[int] = set()
    now: BaseException | None = error
    while now is not None and id(now) not in seen:
        seen.add(id(now))
        parts.append(_one_traceback(now, describe))
        now = now.__cause__ or (None if now.__suppress_context__ else now.__context__)
    return "\n\nwhich led to\n\n".join(reversed(parts))


def _one_traceback(error: BaseException, describe: Callable[[BaseException], str]) -> str:
    stack = "".join(traceback.format_tb(error.__traceback__))
    if stack:
        stack = f"Traceback (most recent call last):\n{stack}"
    kind = type(error).__qualname__
    message = describe(error).removeprefix(f"{kind}: ")
    text = f"{stack}{kind}" if message == kind else f"{stack}{kind}: {message}"
    if isinstance(error, BaseExceptionGroup):
        text = "\n\n".join([text, *(traceback_text(each, describe) for each in error.exceptions)])
    return text


def _quoted(value: object) -> str:
    """Format ``value`` as one word, so that it cannot look like another value or line."""
    text = text_of(value)
    return text if text.isprintable() and text and " " not in text else repr(text)
