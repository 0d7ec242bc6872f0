"""Runs the tasks of one gossip member, and keeps the reason if they fail."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine

from quorumlog._base.runtime.logger import error_text, get_logger
from quorumlog._base.runtime.tasks import TaskGroup, start_task
from quorumlog.errors import InvariantViolation, QuorumlogError

_log = get_logger(__name__)


class Supervisor:
    """Runs tasks until ``stop``, or until ``fail`` reports an error that gossip cannot survive.

    An exception in a task of ``spawn`` is logged and ends only this task, because one packet,
    stream or file must not end gossip. An ``InvariantViolation`` ends gossip, and so does every
    exception of ``main``. ``release`` is awaited at the end. If gossip was not stopped, ``failure``
    is set then.
    """

    def __init__(self, release: Callable[[], Awaitable[None]]) -> None:
        self._release = release
        self._group = TaskGroup()
        self._runner: asyncio.Task[None] | None = None
        self._stopping = asyncio.Event()
        self._fault: Exception | None = None
        self.failure: QuorumlogError | None = None

    @property
    def stopping(self) -> bool:
        """Whether no new work may start."""
        return self._stopping.is_set()

    async def start(self, main: Coroutine[object, object, None]) -> None:
        """Start ``main``. Returns when ``spawn`` may be called."""
        entered = asyncio.Event()
        self._runner = start_task(self._supervise(main, entered))
        await entered.wait()

    def spawn(self, work: Coroutine[object, object, None]) -> asyncio.Task[None]:
        return self._group.create_task(_contained(work))

    def fail(self, fault: Exception) -> None:
        """End gossip because of ``fault``."""
        self._fault = self._fault or fault
        self._stopping.set()

    async def stop(self) -> None:
        """Stop all tasks. Returns when everything is released. Idempotent."""
        self._stopping.set()
        if self._runner is not None:
            # A failure was logged when it happened.
            await asyncio.wait([self._runner])

    async def _supervise(
        self, main: Coroutine[object, object, None], entered: asyncio.Event
    ) -> None:
        try:
            async with self._group as group:
                group.create_task(main)
                entered.set()
                await self._stopping.wait()
                raise self._fault or _Stop
        except* _Stop:
            _log.debug("gossip_stopped")
        except* Exception as errors:
            self.failure = _as_failure(errors.exceptions[0])
            _log.error("gossip_failed", exc_info=errors)
        finally:
            self._stopping.set()
            await self._release()


class _Stop(Exception):
    """Ends the task group when the member is closed."""


async def _contained(work: Coroutine[object, object, None]) -> None:
    try:
        await work
    except InvariantViolation:
        raise
    except Exception:
        _log.exception("gossip_task_failed")


def _as_failure(error: BaseException) -> QuorumlogError:
    if isinstance(error, QuorumlogError):
        return error
    failure = InvariantViolation(f"gossip stopped because of {error_text(error)}: start it again")
    failure.__cause__ = error
    return failure
