"""Keeps the position files of a node's partitions with a key index up to date."""

import asyncio
from collections.abc import Iterable

from quorumlog._base.ports import Executor
from quorumlog._base.runtime.tasks import start_task
from quorumlog.log.log import Log
from quorumlog.log.positions.writer import PositionWriter


class PositionFiles:
    """One task writes for all logs in rotation, so other work of ``executor`` waits for at most one
    step."""

    def __init__(self, executor: Executor) -> None:
        self._executor = executor
        self._writers: dict[Log, PositionWriter] = {}
        self._due: dict[Log, None] = {}
        """In the order of their next steps."""
        self._task: asyncio.Task[None] | None = None

    def follow(self, logs: Iterable[Log]) -> None:
        """Write what ``logs`` need now, in the background, and forget all other logs."""
        self._writers = {log: self._writers.get(log) or PositionWriter(log) for log in logs}
        self._due |= {log: None for log, writer in self._writers.items() if writer.is_due}
        if self._due and (self._task is None or self._task.done()):
            self._task = start_task(self._write())

    async def close(self) -> None:
        self._writers = {}
        if self._task is not None:
            await asyncio.wait([self._task])

    async def _write(self) -> None:
        while self._due:
            log = next(iter(self._due))
            del self._due[log]
            if log in self._writers and await self._executor.run(self._writers[log].step):
                self._due[log] = None
