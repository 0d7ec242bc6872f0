"""What the leader's side of compaction does about aborted transactions.

A partition has to know an aborted transaction for as long as any replica has one of its batches,
and it can know only ``MAX_ABORTED``. So a partition of any cleanup is *purged* in rounds:

1. When enough transactions were aborted, or retention keeps too many of their bytes, the leader
   commits ``purge_to``.
2. Each replica replaces the aborted batches before it by gaps (:mod:`.local_compaction`).
3. When every member has reported that, the leader commits ``purged_to``. That command forgets the
   transactions that end up to there.

A member that is down, or has a full disk, holds up step 3 until it works again or is replaced. The
bucket needs no step, because uploads leave the aborted batches out.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple
from weakref import WeakKeyDictionary

from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.scheduler import Work
from quorumlog.log.format.batch import Kind
from quorumlog.log.log import Log
from quorumlog.replication.host import GroupHost
from quorumlog.replication.replica import Replica
from quorumlog.server.cleaning.open_partitions import OpenPartition
from quorumlog.server.partition.transaction_values import MANY_ABORTED, MAX_ABORTED, Purge
from quorumlog.server.partition.uploaded import stable_offset_of
from quorumlog.types import NodeId, Offset

if TYPE_CHECKING:
    from quorumlog.log.reading.aborted import AbortedRanges

PURGE_AT: Final = 1000
"""A round begins when this many aborted transactions are in sealed segments."""
SEAL_AT: Final = 10_000
"""With this many, it also covers the active segment, which the replicas seal for that."""
WARN_AT: Final = MANY_ABORTED
"""With this many, the leader logs which members a round waits for."""

_QUICK_QUESTIONS: Final = 30
"""The members are asked this often at short intervals. A round that takes longer waits for a large
log or for a failure."""
_READ_BYTES: Final = 256 * 1024

_log = get_logger(__name__)


@dataclass(slots=True)
class _Round:
    """What a leader knows of the round that purges up to ``offset``."""

    offset: int
    questions: int = 0
    waits_for: Sequence[NodeId] = ()
    has_warned: bool = False


class Purges:
    """Decides the steps of the purge for the partitions that this node leads."""

    def __init__(self, host: GroupHost) -> None:
        self._host = host
        self._rounds: WeakKeyDictionary[Replica, _Round] = WeakKeyDictionary()

    def waits_for(self, replica: Replica) -> Sequence[NodeId]:
        """At the leader: the members that had not finished the present round when last asked."""
        present = self._rounds.get(replica)
        return present.waits_for if present is not None and replica.serving else ()

    def may_end_soon(self, replica: Replica) -> bool:
        """Whether a round has begun recently, so that the next step is worth trying soon."""
        present = self._rounds.get(replica)
        return present is not None and present.questions < _QUICK_QUESTIONS

    async def next_step(self, partition: OpenPartition) -> Purge | None:
        """What the serving leader has to propose now, before it awaits anything. None: nothing."""
        replica, transactions = partition.replica, partition.machine.transactions
        purge = transactions.purge
        if purge.purged_to >= purge.purge_to:
            self._rounds.pop(replica, None)
            offset = _due_offset(partition)
            return None if offset is None else Purge(purge_to=offset)
        present = self._rounds.get(replica)
        if present is None or present.offset != purge.purge_to:
            present = self._rounds[replica] = _Round(purge.purge_to)
        present.questions += 1
        members = await self._host.clean_points.not_purged(replica, present.offset)
        if members is None:
            return None
        present.waits_for = members
        if not members:
            return Purge(purged_to=present.offset)
        count = len(transactions.aborted or ())
        if count >= WARN_AT and not present.has_warned and not self.may_end_soon(replica):
            present.has_warned = True
            _log.warning(
                "aborted_records_not_purged",
                partition=partition.name,
                transactions=count,
                limit=MAX_ABORTED,
                nodes=members,
            )
        return None


def _due_offset(partition: OpenPartition) -> int | None:
    """The offset up to which a new round purges. None: no round is due."""
    replica, machine = partition.replica, partition.machine
    aborted = machine.transactions.aborted
    if aborted is None or len(aborted) < (1 if machine.needs_purge else PURGE_AT):
        return None
    stable_offset = stable_offset_of(replica)
    sealed_to = min(stable_offset, replica.log.active_base_offset)
    # A large transaction ends in the active segment, which no further record may ever seal.
    may_free = machine.needs_purge and sealed_to > machine.transactions.purge.purge_to
    if may_free and any(each.first_offset < sealed_to for each in aborted):
        return sealed_to
    for offset, least_count in ((sealed_to, PURGE_AT), (stable_offset, SEAL_AT)):
        if sum(each.end_offset <= offset for each in aborted) >= least_count:
            return offset
    return None


class _LastRecord(NamedTuple):
    """``offset`` is that of the last committed record before ``end``."""

    end: int = 0
    offset: Offset = Offset(0)


class LastRecords:
    """Finds the last committed record of partitions that may end in aborted ones.

    It reads the log backwards, and only as far as it has not before."""

    def __init__(self) -> None:
        self._known: WeakKeyDictionary[Replica, _LastRecord] = WeakKeyDictionary()

    async def offset_in(self, replica: Replica, aborted: "AbortedRanges") -> Offset:
        """The offset of the last record that readers get, or 0. ``aborted`` must be from this turn
        of the event loop."""
        known = self._known.get(replica, _LastRecord())
        offsets = range(max(known.end, replica.log.start_offset), stable_offset_of(replica))
        if offsets:
            search = partial(_last_committed, replica.log, aborted, offsets)
            found = await replica.reads.in_thread(search, Work.MAINTENANCE)
            known = _LastRecord(offsets.stop, known.offset if found is None else found)
            self._known[replica] = known
        return known.offset


def _last_committed(log: Log, aborted: "AbortedRanges", offsets: range) -> Offset | None:
    """The last of ``offsets`` that has a committed record, or None. Blocks."""
    index = log.index_of_offset(offsets.stop - 1) + 1
    while batches := log.batches_before(index, _READ_BYTES):
        for batch in reversed(batches):
            header = batch.header
            if header.next_offset <= offsets.start:
                return None
            # A batch without a body has lost all its records.
            if header.kind is Kind.RECORDS and batch.body and not aborted.has_batch(header):
                return Offset(header.next_offset - 1)
        index = batches[0].header.index
    return None
