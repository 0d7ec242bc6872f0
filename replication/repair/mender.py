"""Turns the errors of one group's reads into repairs, and lets the readers wait for them."""

import asyncio
import math
from collections.abc import Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, Final, Protocol

from quorumlog._base.runtime.backoff import Backoff
from quorumlog._base.runtime.logger import get_logger
from quorumlog.errors import (
    Closed,
    Corrupt,
    LogFenced,
    NotLeader,
    StorageError,
    Unavailable,
)
from quorumlog.log.format.batch import Batch, Kind
from quorumlog.log.holes.filling import without_records
from quorumlog.log.holes.patcher import Changing
from quorumlog.log.holes.rewriting import rewrite_segment
from quorumlog.log.segments.disk_errors import Unreadable, without_advice
from quorumlog.replication.repair.damage import Damage, Outlook, Repair, covers, joined
from quorumlog.replication.repair.gathering import Gatherer
from quorumlog.replication.repair.leadership import DamagedLeadership
from quorumlog.replication.repair.segment_repair import Outcome, Rewrite, SegmentRepair
from quorumlog.replication.repair.surroundings import Surroundings
from quorumlog.replication.replica import Replica
from quorumlog.replication.state_machine import RecordsInLog
from quorumlog.types import RaftGroupId

_POLL_S: Final = 0.05
_FIRST_RETRY_S: Final = 0.25
_LAST_RETRY_S: Final = 8.0

MAX_PLACES: Final = 1000
"""With more reported places in one segment, all of it is examined."""

UNREADABLE_S: Final = 600.0
"""For this long after an error that no repair helps, the replica declines the leadership."""

_REWRITE_RETRY_S: Final = 60.0
"""The pause after a failed attempt at a new file, because each one closes the replica."""

_MAX_PATIENCE: Final = 8.0

Places = set[int] | None
"""Byte positions in a segment. None: all of it."""

_log = get_logger(__name__)


class NodeRepairs(Protocol):
    """What the menders of a node share."""

    around: Surroundings
    slots: asyncio.Semaphore

    def start(self, work: Coroutine[Any, Any, None], name: str) -> None: ...

    def note(self, repair: Repair) -> None: ...

    def way_out(self, replica: Replica) -> str: ...


class Mender:
    """The repairs of one group on this node, one segment at a time. It outlasts a reopening of the
    replica. Called in the event loop.

    Attributes:
        damage: what could not be repaired so far, by the path of its segment.
    """

    def __init__(self, group: RaftGroupId, repairs: NodeRepairs) -> None:
        self._group = group
        self._repairs = repairs
        self._around = repairs.around
        self._host = repairs.around.host
        self._loop = asyncio.get_running_loop()
        self.damage: dict[str, list[Damage]] = {}
        self._suspects: dict[str, Places] = {}
        """What has to be examined, by path."""
        self._examining = ""
        self._unfinished = ""
        """The segment whose repair continues, so that its damage is counted once."""
        self._confirmed_to = 0
        """The peers have confirmed the batches before this index of a log beyond repair."""
        self._accepted: list[range] = []
        """The indexes whose loss an operator is accepting."""
        self._unreadable: tuple[float, str] | None = None
        self._changed = asyncio.Event()
        self._reported = asyncio.Event()
        self._backoff = Backoff(_FIRST_RETRY_S, _LAST_RETRY_S)
        self._is_running = False
        self._rewrite_failure = -math.inf, ""
        self._leadership: DamagedLeadership | None = None

    @property
    def unreadable(self) -> str:
        """A recent error that no repair helps, such as a missing key."""
        if self._unreadable is None or self._loop.time() - self._unreadable[0] > UNREADABLE_S:
            return ""
        return self._unreadable[1]

    @property
    def is_impaired(self) -> bool:
        """Whether another replica can probably read more than this one."""
        is_delayed = any(each.outlook is Outlook.DELAYED for each in self.all_damage())
        return is_delayed or bool(self.unreadable)

    @property
    def is_busy(self) -> bool:
        """Whether a report has not been examined yet."""
        return bool(self._suspects or self._examining)

    def all_damage(self) -> list[Damage]:
        return [each for path in sorted(self.damage) for each in self.damage[path]]

    # -- readers -------------------------------------------------------------------------------

    def report(self, error: StorageError) -> None:
        """A read of a segment has failed with ``error``."""
        if not isinstance(error, Corrupt | Unreadable):
            self._note_unreadable(error)
        elif self._damage_at(error, is_exact=True) is None:
            self.examine(error.file, error.position if isinstance(error, Corrupt) else None)

    def examine(self, path: str, byte_position: int | None = None) -> None:
        """Look for damage at this place of a segment, or in all of it."""
        self._add_suspects(path, None if byte_position is None else {byte_position})
        self._backoff.reset()
        self._reported.set()
        if not self._is_running:
            self._is_running = True
            self._repairs.start(self._run(), f"repair of group {self._group}")

    async def wait(self, error: StorageError, deadline_s: float, *, is_repeated: bool) -> None:
        """Return when the read that has failed with ``error`` is worth another attempt. Otherwise
        raise the error for its reader. ``is_repeated``: it has failed so before the last wait."""
        replica = self._replica()
        if replica is None:
            raise _closed() from error
        if self._loop.time() >= deadline_s:
            raise _slow(error) from error
        if isinstance(error, Corrupt | Unreadable):
            if not is_repeated:
                self.report(error)
            if await self._wait_for_repair(replica, error, deadline_s, is_exact=not is_repeated):
                return
        self._note_unreadable(error)
        if await self._hand_over(replica, deadline_s):
            raise NotLeader("this node cannot read its replica of the partition") from error
        raise error

    async def _wait_for_repair(
        self, replica: Replica, error: Corrupt | Unreadable, deadline_s: float, *, is_exact: bool
    ) -> bool:
        """False: the read has failed again, although no damage is known there."""
        has_reason = is_exact
        while True:
            damage = self._damage_at(error, is_exact=is_exact)
            is_due = error.file in self._suspects or error.file == self._examining
            if not replica.takes_part:
                raise _closed() from error
            if damage is None and not is_due:
                return has_reason
            has_reason = True
            is_late = self._loop.time() >= deadline_s
            if damage is not None and (is_late or damage.outlook is Outlook.LOST):
                raise damage.error(self._repairs.way_out(replica)) from error
            if is_late:
                raise _slow(error) from error
            await self._pause(self._changed, _POLL_S)

    def stand_in(self, index: int) -> Batch | None:
        """The batch ``index`` without its records, if it is unreadable, and only its header matters
        to the state machine. So the replica can serve the other records."""
        replica = self._replica()
        for damage in self.all_damage():
            if replica is not None and index in damage.indexes:
                return _stand_in(replica, damage)
        return None

    def _damage_at(self, error: Corrupt | Unreadable, *, is_exact: bool) -> Damage | None:
        """The known damage that explains ``error``. Unless ``is_exact``, it may be after the place
        that the error names."""
        for damage in self.damage.get(error.file, ()):
            if not isinstance(error, Corrupt):
                if damage.is_unreadable:
                    return damage
            elif error.position in damage.place or not (
                is_exact or error.position >= damage.place.stop
            ):
                return damage
        return None

    # -- the operator --------------------------------------------------------------------------

    async def accept_loss(self, indexes: list[range], timeout_s: float) -> None:
        """Ask for copies once more, and give up those of these batches that nobody has. Returns
        when that is done, or after ``timeout_s``."""
        deadline_s = self._loop.time() + timeout_s

        def paths() -> set[str]:
            return {it.path for it in self.all_damage() if covers(indexes, it.indexes)}

        self._accepted += indexes
        try:
            for path in sorted(paths()):
                self.examine(path, self.damage[path][0].place.start)
            while (paths() or self.is_busy) and self._loop.time() < deadline_s:
                await self._pause(self._changed, _POLL_S)
        finally:
            for each in indexes:
                self._accepted.remove(each)

    # -- repairing -----------------------------------------------------------------------------

    async def _run(self) -> None:
        try:
            while self._has_work():
                if self._group not in self._around.replicas:
                    self._suspects, self.damage, self._leadership = {}, {}, None
                    return
                self._reported.clear()
                if (replica := self._replica()) is not None:
                    await self._examine_all(replica)
                self._watch_leadership()
                await self._rest()
        finally:
            self._is_running = False

    def _has_work(self) -> bool:
        abstains = self._leadership is not None and self._leadership.abstains
        return bool(self._suspects or self.damage or abstains)

    async def _examine_all(self, replica: Replica) -> None:
        """Examine the suspects, and try the known damage again. The outcome for a segment replaces
        all that was known of it."""
        for path, known in self.damage.items():
            self._add_suspects(path, {each.place.start for each in known})
        needs_reopening = False
        for path in list(self._suspects):
            if not replica.takes_part:
                return
            self._examining = path
            try:
                outcome = await self._examine(replica, path)
            finally:
                self._examining = ""
                self._changed.set()
                self._changed.clear()
            needs_reopening |= outcome is not None and outcome.needs_reopening
        is_blind = replica.may_hide_members and not (self._suspects or self.damage)
        if replica.takes_part and (needs_reopening or is_blind):
            await self._reopen(replica, pause_s=0.0 if needs_reopening else _FIRST_RETRY_S)

    async def _examine(self, replica: Replica, path: str) -> Outcome | None:
        places = self._suspects.pop(path)
        failed_at, obstacle = self._rewrite_failure
        repair = SegmentRepair(
            self._around,
            replica,
            path,
            accepted=self._accepted,
            patience=self._patience,
            rewrite_obstacle=obstacle if self._loop.time() - failed_at < _REWRITE_RETRY_S else "",
        )
        try:
            async with self._repairs.slots:
                outcome = await repair.run(places)
        except (Changing, Closed, LogFenced) as error:
            if isinstance(error, LogFenced):
                replica.fail(error)
            self._add_suspects(path, places)
            return None
        except (StorageError, OSError) as error:
            self.damage.pop(path, None)
            self._note_unreadable(error)
            return None
        finally:
            self._note_repairs(repair.repairs)
        is_replaceable = outcome.beyond_repair is not None and bool(self._host.peers_of(replica))
        if is_replaceable and not outcome.is_restorable:
            is_replaceable = await self._is_confirmed(replica, outcome)
        self._note_damage(replica, path, outcome, is_logged=not is_replaceable)
        if not replica.takes_part:
            return None
        if is_replaceable and outcome.beyond_repair is not None:
            del self.damage[path]
            self._confirmed_to = 0
            self._host.restore_or_resync(replica, outcome.beyond_repair)
        elif outcome.rewrite is not None:
            self._host.reopen(replica, partial(self._rewrite, replica, outcome.rewrite))
            self._add_suspects(path, None)
        elif outcome.is_unfinished:
            self._add_suspects(path, None)
        return outcome

    async def _is_confirmed(self, replica: Replica, outcome: Outcome) -> bool:
        """Whether the peers have read all committed batches of the log, so that it may be given up.
        Otherwise the damage of ``outcome`` waits for that."""
        first_index = max(self._confirmed_to, replica.log.start_index)
        commit_index = replica.core.commit_index
        gatherer = Gatherer(replica, self._around, 0, self._patience)
        self._confirmed_to = await gatherer.confirm(first_index)
        if self._confirmed_to > commit_index:
            return True
        obstacle = (
            "the replica has to copy its whole log again, and keeps it until the others have "
            "confirmed that they have all of it"
        )
        outcome.delay(obstacle, gatherer.silent, is_unfinished=self._confirmed_to > first_index)
        return False

    @property
    def _patience(self) -> float:
        """Peers get more time with each attempt, because they may be slow and not gone."""
        return min(self._backoff.delay_s / _FIRST_RETRY_S, _MAX_PATIENCE)

    def _note_repairs(self, repairs: list[Repair]) -> None:
        """Neighbouring holes count as one repair."""
        for repair in joined(repairs):
            self._repairs.note(repair)

    def _note_damage(
        self, replica: Replica, path: str, outcome: Outcome, *, is_logged: bool
    ) -> None:
        before = self.damage.pop(path, [])
        if outcome.damage:
            self.damage[path] = outcome.damage
        if outcome.found and not before and path != self._unfinished:
            self._host.count_corruption()
        self._unfinished = path if outcome.is_unfinished or outcome.rewrite else ""
        known = {(each.indexes, each.outlook) for each in before}
        news = [each for each in outcome.damage if (each.indexes, each.outlook) not in known]
        has_peers = bool(self._host.peers_of(replica))
        if news and is_logged:
            _log.error(
                "batches_not_repaired" if has_peers else "only_copy_damaged",
                group=self._group,
                file=path,
                first_offset=news[0].offsets.start,
                next_offset=news[-1].offsets.stop,
                outlook=news[0].outlook.value,
                silent=list(news[0].silent),
                way_out=news[0].obstacle or self._repairs.way_out(replica),
            )

    async def _rewrite(self, replica: Replica, rewrite: Rewrite) -> None:
        """Give a segment of the closed ``replica`` a new file. The replica opens again in any
        case."""
        around, log = self._around, replica.log
        if not log.patcher().is_unchanged(rewrite.written):
            return
        path, replacements = rewrite.written.path, rewrite.replacements
        try:
            if rewrite.changes_records and around.contents is not None:
                await around.contents.discard_derived(self._group)
            write = partial(
                rewrite_segment, around.disk, path, replacements, log.keys, around.clock
            )
            await around.executor.run(write)
        except (StorageError, OSError) as error:
            _log.error("segment_not_rewritten", group=self._group, file=path, error=str(error))
            self._rewrite_failure = self._loop.time(), f"the segment cannot be written: {error}"
        else:
            self._note_repairs(rewrite.repairs)

    async def _reopen(self, replica: Replica, pause_s: float) -> None:
        await asyncio.sleep(pause_s)
        if replica.takes_part:
            self._host.reopen(replica, _nothing)

    async def _rest(self) -> None:
        """Wait for the next attempt or report, and watch the leadership meanwhile."""
        if self._suspects and self._replica() is not None:
            await self._pause(self._reported, _POLL_S)
        elif self._has_work():
            until_s = self._loop.time() + self._backoff.next_s()
            while not self._reported.is_set() and (left_s := until_s - self._loop.time()) > 0:
                await self._pause(self._reported, min(left_s, self._host.election_timeout_s))
                self._watch_leadership()

    def opened(self) -> None:
        """The group has a new replica, whose files may have changed."""
        self._leadership = None
        if self._is_running:
            for path in self.damage:
                self._add_suspects(path, None)
            self._reported.set()

    def _add_suspects(self, path: str, places: Places) -> None:
        before = self._suspects.get(path, set())
        is_all = places is None or before is None or len(before) >= MAX_PLACES
        self._suspects[path] = None if is_all else {*(before or ()), *(places or ())}

    # -- the leadership ------------------------------------------------------------------------

    def _leadership_of(self, replica: Replica) -> DamagedLeadership:
        if self._leadership is None:
            self._leadership = DamagedLeadership(replica, self._host.election_timeout_s)
        return self._leadership

    def _watch_leadership(self) -> None:
        if (replica := self._replica()) is None:
            return
        damage, leadership = self.all_damage(), self._leadership_of(replica)
        unappliable = [each.indexes for each in damage if _stand_in(replica, each) is None]
        leadership.watch([each.indexes for each in damage], unappliable)
        if self.is_impaired:
            leadership.hand_over()

    def _note_unreadable(self, error: Exception) -> None:
        text = without_advice(error)
        if text != self.unreadable:
            _log.error("replica_unreadable", group=self._group, error=text)
        self._unreadable = self._loop.time(), text

    async def _hand_over(self, replica: Replica, deadline_s: float) -> bool:
        """Return whether another replica has taken the leadership from this one."""
        if not self._leadership_of(replica).hand_over():
            return False
        while replica.transferring and self._loop.time() < deadline_s:
            await self._pause(self._changed, _POLL_S)
        return not replica.serving or replica.transferring

    def _replica(self) -> Replica | None:
        replica = self._around.replicas.get(self._group)
        return replica if replica is not None and replica.takes_part else None

    @staticmethod
    async def _pause(event: asyncio.Event, timeout_s: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await event.wait()


def _stand_in(replica: Replica, damage: Damage) -> Batch | None:
    header = damage.header
    if header is None or header.kind is not Kind.RECORDS:
        return None
    return without_records(header) if isinstance(replica.state_machine, RecordsInLog) else None


async def _nothing() -> None:
    """The files stay as they are."""


def _closed() -> NotLeader:
    return NotLeader("this node has closed its replica of the partition")


def _slow(error: StorageError) -> Unavailable:
    what = without_advice(error)
    return Unavailable(f"this node is repairing its replica of the partition: {what}")
