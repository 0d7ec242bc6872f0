"""The audit log: administrative calls and refusals, as lines of JSON or in the log of the node."""

import asyncio
import json
import os
from collections import Counter
from datetime import UTC, datetime
from typing import Any, Final

from google.protobuf.message import Message

from quorumlog._base.ports import Executor
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.rate_limit import RateLimit
from quorumlog._base.runtime.tasks import start_task
from quorumlog._shared.permissions.answers import Identity
from quorumlog.errors import ConfigError, PermissionDenied, QuotaExceeded
from quorumlog.protocol.wire_errors import clip

WINDOW_S: Final = 1.0
MAX_DENIALS: Final = 100
MAX_DENIALS_OF_ONE: Final = 10
"""The refusals that are recorded in one window: of all principals, and of each. So a flood of one
caller does not hide the others."""

_MAX_UNWRITTEN: Final = 2000
"""Lines that wait for the disk. Refusals may take half of them."""
_MAX_REQUEST_BYTES: Final = 160 * 1024
"""Every valid request is smaller, so no change can hide behind its size."""

_log = get_logger(__name__)


class AuditLog:
    """No method waits or raises. Each gap is reported by an ``audit_records_omitted``."""

    def __init__(self, file: tuple[str, Executor] | None = None) -> None:
        """``file`` is a path, and the executor that writes to it. None: the log of the node."""
        self.has_file = file is not None
        self._file = file
        self._unwritten: list[str] = []
        self._writing: asyncio.Task[None] | None = None
        self._denials: Counter[str] = Counter()
        self._omitted: Counter[str] = Counter()
        self._window: asyncio.TimerHandle | None = None
        self._warnings = RateLimit(60.0)

    async def open(self) -> None:
        """Raises ConfigError if the file cannot be written."""
        if self._file is not None:
            path, executor = self._file
            try:
                await executor.run(lambda: _append(path, ""))
            except OSError as error:
                raise ConfigError(
                    f"audit_log {path} cannot be written: {error.strerror}"
                ) from error

    async def close(self) -> None:
        self._end_window()
        if self._writing is not None:
            await asyncio.wait([self._writing])
        if self._window is not None:
            self._window.cancel()

    def called(
        self, call: str, caller: Identity | None, address: str, request: Message, outcome: str
    ) -> None:
        """Record an administrative call. ``outcome`` is OK, or the reason of its error."""
        from google.protobuf.json_format import MessageToDict

        if len(self._unwritten) >= _MAX_UNWRITTEN:
            self._omit("calls")
            return
        request.DiscardUnknownFields()
        shown: dict[str, Any] = {"omitted_bytes": request.ByteSize()}
        if request.ByteSize() <= _MAX_REQUEST_BYTES:
            shown = MessageToDict(request, preserving_proto_field_name=True)
            shown.pop("digest", None)
            shown.pop("verifier", None)
        values = {"request": shown, "outcome": outcome}
        self._record("audit_call", _about(call, caller, address) | values)

    def denied(
        self,
        call: str,
        caller: Identity | None,
        address: str,
        error: PermissionDenied | QuotaExceeded,
    ) -> None:
        principal = caller.principal if caller else error.details().get("principal", "")
        if (
            self._denials[principal] >= MAX_DENIALS_OF_ONE
            or self._denials.total() >= MAX_DENIALS
            or len(self._unwritten) >= _MAX_UNWRITTEN // 2
        ):
            self._omit("denials")
            return
        self._denials[principal] += 1
        self._begin_window()
        values = error.details() | {"outcome": error.reason, "message": clip(str(error))}
        self._record("audit_denial", _about(call, caller, address) | values)

    def _omit(self, what: str, count: int = 1) -> None:
        self._omitted[what] += count
        self._begin_window()

    def _begin_window(self) -> None:
        if self._window is None:
            self._window = asyncio.get_running_loop().call_later(WINDOW_S, self._end_window)

    def _end_window(self) -> None:
        if self._window is not None:
            self._window.cancel()
        self._window = None
        self._denials.clear()
        if len(self._unwritten) > _MAX_UNWRITTEN:
            self._begin_window()  # the disk hangs, so the counts wait
        elif self._omitted:
            omitted, self._omitted = self._omitted, Counter()
            self._record("audit_records_omitted", dict(omitted))

    def _record(self, event: str, values: dict[str, Any]) -> None:
        if self._file is None:
            (_log.info if event == "audit_call" else _log.warning)(event, **values)
            return
        time = datetime.now(UTC).isoformat(timespec="milliseconds")
        self._unwritten.append(json.dumps({"time": time, "event": event, **values}) + "\n")
        if self._writing is None:
            self._writing = start_task(self._write(*self._file))

    async def _write(self, path: str, executor: Executor) -> None:
        try:
            while lines := self._unwritten:
                self._unwritten = []
                try:
                    await executor.run(lambda: _append(path, "".join(lines)))
                except OSError as error:
                    self._omit("unwritten", len(lines))
                    if self._warnings.allows(asyncio.get_running_loop().time()):
                        _log.error("audit_log_not_written", path=path, error=str(error))
        finally:
            self._writing = None


def _about(call: str, caller: Identity | None, address: str) -> dict[str, Any]:
    known = caller and {
        "principal": caller.principal,
        "token": caller.token,
        "subject": caller.subject,
    }
    values = {"call": clip(call), **(known or {}), "address": clip(address)}
    return {name: value for name, value in values.items() if value}


def _append(path: str, text: str) -> None:
    """The file is opened each time, so another program can rotate it."""
    file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NONBLOCK, 0o600)
    with os.fdopen(file, "w", encoding="utf-8") as stream:
        stream.write(text)
