"""Finds files that were deleted or replaced under a running node, also while nobody uses them.

A log checks its open segment when it writes (:mod:`quorumlog.log.writing.presence`). But it may be
idle, or leave its writes to the journal, and it never looks at its sealed segments. So the watch
visits the replicas in turn:

==========================  =====================================================================
what is gone                what happens
==========================  =====================================================================
the open segment            it is put back, or the replica is fenced, and resyncs if it has peers
a sealed segment            it is reported as damage, as a reader would report it
term and vote               they are saved again
a file of the journal       the groups write their batches to their segments, and it is removed
the directory of all groups all replicas are fenced, and none is created in its place
==========================  =====================================================================
"""

import asyncio
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

from quorumlog._base.ports import Executor
from quorumlog._base.runtime.idleness import Idleness
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.tasks import start_task
from quorumlog.errors import Closed, Corrupt, DiskFull, LogFenced
from quorumlog.replication.group_files import GroupFiles
from quorumlog.replication.journal.journal import Journal
from quorumlog.replication.replica import Replica
from quorumlog.types import RaftGroupId

INTERVAL_S: Final = 5.0
_REPLICAS_PER_INTERVAL: Final = 250
"""Each costs four calls of ``stat``. A node with more replicas needs several intervals for all."""

_log = get_logger(__name__)


class _Found(NamedTuple):
    """The state of the files of one replica."""

    fenced: LogFenced | None = None
    missing: Corrupt | None = None
    has_hard_state: bool = True


@dataclass(slots=True)
class _Reported:
    """What was reported of one replica, so that it is reported once."""

    put_back_count: int = 0
    missing_file: str = ""


class FileWatch:
    """The task that checks the files of one host. Called in its event loop."""

    def __init__(
        self,
        *,
        replicas: Mapping[RaftGroupId, Replica],
        files: GroupFiles,
        journal: Journal,
        executor: Executor,
        idleness: Idleness,
        on_damage: Callable[[RaftGroupId, Corrupt], object],
        on_healed: Callable[[], None],
    ) -> None:
        """``on_healed`` is called for each file that was gone, and whose loss has cost no data."""
        self._replicas = replicas
        self._files = files
        self._journal = journal
        self._executor = executor
        self._idleness = idleness
        self._on_damage = on_damage
        self._on_healed = on_healed
        self._waiting: deque[RaftGroupId] = deque()
        self._reported: WeakKeyDictionary[Replica, _Reported] = WeakKeyDictionary()
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        self._task = start_task(self._run())

    async def close(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    async def _run(self) -> None:
        while True:
            await self._idleness.routine_sleep(INTERVAL_S)
            replicas = self._take_next()
            all_found = await self._executor.run(partial(_examine_all, self._files, replicas))
            for replica, found in zip(replicas, all_found, strict=True):
                # One that has closed meanwhile may have removed its files itself.
                if replica.takes_part:
                    self._report(replica, found)
            if await self._journal.retire_if_incomplete():
                self._on_healed()

    def _take_next(self) -> list[Replica]:
        if not self._waiting:
            self._waiting.extend(self._replicas)
        count = min(len(self._waiting), _REPLICAS_PER_INTERVAL)
        replicas = [self._replicas.get(self._waiting.popleft()) for _ in range(count)]
        return [each for each in replicas if each is not None and each.takes_part]

    def _report(self, replica: Replica, found: _Found) -> None:
        if found.fenced is not None:
            replica.fail(found.fenced)
            return
        reported = self._reported.setdefault(replica, _Reported())
        if reported.put_back_count != replica.log.put_back_count:
            reported.put_back_count = replica.log.put_back_count
            self._on_healed()
        if not found.has_hard_state:
            _log.error("deleted_hard_state_put_back", group=replica.group)
            replica.save_hard_state()
            self._on_healed()
        if found.missing is not None and found.missing.file != reported.missing_file:
            reported.missing_file = found.missing.file
            self._on_damage(replica.group, found.missing)


def _examine_all(files: GroupFiles, replicas: list[Replica]) -> list[_Found]:
    with suppress(OSError):
        files.look_for_directory()
    return [_examine(replica) for replica in replicas]


def _examine(replica: Replica) -> _Found:
    """Blocks. After a failure of the surroundings, the next visit tries again."""
    with suppress(Closed, DiskFull, OSError):
        try:
            replica.log.check_open_segment()
        except LogFenced as error:
            return _Found(fenced=error)
        return _Found(
            missing=replica.log.maintenance.find_missing_segment(),
            has_hard_state=replica.hard_state_file.is_in_place(),
        )
    return _Found()
