"""A partition that a member of a consumer group owns, and what a commit stores for it."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from quorumlog.client.consuming.reader import PartitionReader
from quorumlog.client.groups.inputs import Uncommitted
from quorumlog.client.groups.joining import position_key
from quorumlog.client.groups.models import TopicPartition
from quorumlog.client.models import ConsumedRecord
from quorumlog.coordination.transactions import AsyncTransaction
from quorumlog.errors import InvalidArgument
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.finished_ranges import (
    NO_RANGES,
    FinishedRanges,
    encode_ranges,
    finished_key,
)
from quorumlog.protocol.group_keys import Source
from quorumlog.protocol.group_letters import NO_MARKS, Marks, marks_key

if TYPE_CHECKING:
    from quorumlog.client.groups.letters.progress import Progress
    from quorumlog.client.groups.letters.repeats import Repetition


@dataclass(slots=True, eq=False)
class Owned:
    """A partition that is assigned to this member.

    Attributes:
        source: the partition as the table names it, with a number that tells its topic from an
            earlier one of the same name.
        key: the key that assigns the partition. ``epoch`` is its revision.
        served: the revision at which the group's position has last moved.
        committed: the position that the group has, or the first offset if it has none.
        reader: has the other two positions. It runs once the program knows of the partition.
        is_deleted: its topic was deleted, so the group's leader may have deleted ``key``.
        requested: the position of the last commit, which may still be on its way.
        finished: the records above the position that are known to be finished. Each commit stores
            them. ``committed_finished`` are those that the group has.
        newest_ms: when the last record that ``work`` has taken was appended.
        marks: what is known of its dead letters. Each commit stores them, and the group has
            ``committed_marks``. Unless ``has_all_marks``, release 0.7 may have written more.
        repetition: the next records that may have dead letters, which their commit ends.
        redrives: the redriven records that ``work`` is delivering. Each commit stores what is left.
        uncommitted: the records of a loop that a transaction must not pass without their outputs.
    """

    place: TopicPartition
    source: Source
    key: str
    epoch: int
    served: int
    committed: int
    reader: PartitionReader[Any]
    is_deleted: bool = False
    requested: int = 0
    finished: FinishedRanges = NO_RANGES
    committed_finished: FinishedRanges = NO_RANGES
    newest_ms: int = 0
    marks: Marks | None = None
    committed_marks: Marks | None = None
    has_all_marks: bool = False
    repetition: "Repetition | None" = None
    redrives: "dict[str, Progress]" = field(default_factory=dict)
    uncommitted: Uncommitted = field(default_factory=Uncommitted)

    def __post_init__(self) -> None:
        self.uncommitted.note_committed(self.committed)

    @property
    def is_uncommitted(self) -> bool:
        return self.reader.next_offset != self.reader.skip_removed(self.committed)

    def check_inputs(self, spans: Sequence[range]) -> None:
        """Raise InvalidArgument unless ``spans`` have the first uncommitted records."""
        where = f"{self.place.topic}/{self.place.partition}"
        if spans[0].start < self.uncommitted.start:
            raise InvalidArgument(
                f"record {where}@{spans[0].start} is committed already: write all outputs of a "
                "record in one transaction"
            )
        if (omitted := self.uncommitted.first_omitted(spans)) is not None:
            raise InvalidArgument(
                f"this transaction would also commit the earlier record {where}@{omitted}, which "
                "it is not for: commit the transactions of a partition in order, or use one "
                "transaction for the whole list. If that record needs no outputs, pass it to "
                "`transaction` too, or first call `consumer.commit(record)`"
            )

    def note_letter(self, record: ConsumedRecord[Any]) -> None:
        self.marks = (self.marks or NO_MARKS).with_letter(record.offset, record.timestamp_ms)

    def note_redriven(self, record: ConsumedRecord[Any], position: int) -> None:
        self.note_letter(record)  # which an earlier release has not noted
        self.marks = (self.marks or NO_MARKS).with_redriven(record.offset, position)

    def is_repeating(self, offset: int) -> bool:
        return self.repetition is not None and offset in self.repetition.offsets

    def note_repeated(self, position: int) -> None:
        """The records before ``position`` are finished, so their earlier dead letters end."""
        if self.repetition is None or self.marks is None:
            return
        offsets, first_ms, ends = self.repetition
        stop = min(position, self.reader.next_offset, offsets.stop)
        # Even without a record, this tells the next owner that the finished ranges were repeated.
        if stop > offsets.start or (stop == offsets.start and self.finished.end > stop):
            self.marks = self.marks.with_first(first_ms)
            for dead, end in ends.items():
                self.marks = self.marks.with_repeated(dead, end, range(offsets.start, stop))
            rest = range(stop, offsets.stop)
            self.repetition = self.repetition._replace(offsets=rest) if rest else None

    def begin_redrive(self, progress: "Progress") -> None:
        self.redrives[progress.key] = progress

    def drop_finished_redrives(self) -> None:
        self.redrives = {key: it for key, it in self.redrives.items() if it.stored is not None}


class PartitionCommit:
    """What one commit stores for a partition. It writes only what the group does not have."""

    def __init__(
        self, owned: Owned, position: int, finished: FinishedRanges, marks: Marks | None
    ) -> None:
        """``marks``: None leaves them as they are."""
        self.position = position
        self._owned = owned
        self._finished = finished
        self._marks = marks
        self._redrives = {each: each.value() for each in owned.redrives.values()}

    @property
    def moves(self) -> bool:
        return self.position != self._owned.committed

    @property
    def is_change(self) -> bool:
        return self._changes_progress or self.changes_marks or bool(self.changed_redrives)

    @property
    def changes_marks(self) -> bool:
        return self._marks not in (None, self._owned.committed_marks)

    @property
    def ends_letters(self) -> bool:
        before = self._owned.committed_marks or NO_MARKS
        after = self._marks or before
        return (before.ends, before.starts, before.stops) != (after.ends, after.starts, after.stops)

    @property
    def _changes_progress(self) -> bool:
        return self.moves or self._finished != self._owned.committed_finished

    @property
    def changed_redrives(self) -> "list[Progress]":
        return [each for each, value in self._redrives.items() if each.stored != value]

    def write(self, transaction: AsyncTransaction[bytes]) -> None:
        source = self._owned.source
        if self._changes_progress:
            transaction.put(position_key(source), b"%d" % self.position)
            if self._finished.edges:
                transaction.put(finished_key(source), encode_ranges(self._finished, self.position))
            elif self._owned.committed_finished.edges:
                transaction.delete(finished_key(source))
        if self._marks is not None and self.changes_marks:
            transaction.put(marks_key(source), keys.encode(self._marks))
        for redrive in self.changed_redrives:
            redrive.write(transaction, self._redrives[redrive])

    def note_stored(self) -> None:
        self._owned.committed, self._owned.committed_finished = self.position, self._finished
        self._owned.committed_marks = self._marks or self._owned.committed_marks
        for redrive, value in self._redrives.items():
            redrive.note_stored(value)
