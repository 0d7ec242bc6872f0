"""Every record that was acknowledged, and every reason for which one may be gone.

The ledger does no input or output. It learns a reason only from a setting, from a command of the
operator, or from what a tool has printed. It never asks the cluster what it should have.
"""

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import Enum
from typing import NamedTuple

from sim.history import Violation


class Kind(Enum):
    """How a topic is written and read."""

    PLAIN = "plain"
    KAFKA = "kafka"
    COMPACTED = "compacted"
    EVENTS = "events"


class Content(NamedTuple):
    """The key of an event is its stream. A tombstone has no value, and other values are unique."""

    key: bytes | None
    value: bytes | None

    def __str__(self) -> str:
        return f"{self.key!r}: {self.value!r:.20}"


@dataclass(frozen=True, slots=True)
class Entry:
    """An acknowledged record.

    Attributes:
        sent_ms, acknowledged_ms: the record was appended between these times.
        may_be_cut: a restore or a recovery may have ended its partition before it.
        may_be_lost: a command has named it as lost.
    """

    content: Content
    sent_ms: int
    acknowledged_ms: int
    may_be_cut: bool = False
    may_be_lost: bool = False


@dataclass(slots=True)
class TopicLedger:
    """
    Attributes:
        partitions: the entries of each partition, by their offsets.
        retention_ms: None if the topic keeps its records for ever.
        trimmed: by partition, the offset before which the operator has deleted the records.
        erased: the streams that were deleted.
        in_doubt: the records whose append has failed, so that they may exist.
        kept_until_ms: a deleted topic can be brought back at least until then. None: it exists.
    """

    name: str
    kind: Kind
    partitions: list[dict[int, Entry]]
    retention_ms: int | None = None
    tombstone_retention_ms: int | None = None
    trimmed: dict[int, int] = field(default_factory=dict)
    erased: set[bytes] = field(default_factory=set)
    kept_until_ms: int | None = None
    in_doubt: set[Content] = field(default_factory=set)

    def copy(self) -> "TopicLedger":
        return replace(
            self,
            partitions=[dict(each) for each in self.partitions],
            trimmed=dict(self.trimmed),
            erased=set(self.erased),
            in_doubt=set(self.in_doubt),
        )

    def acknowledge(self, partition: int, offset: int, entry: Entry) -> None:
        earlier = self.partitions[partition].setdefault(offset, entry)
        if earlier is not entry:
            raise Violation(f"{self.name}/{partition} gives offset {offset} to a second record")

    def allow_cut(self, partition: int, *, offset: int = 0, time_ms: int = 0) -> None:
        """The partition may end before any record from this offset and this time on."""
        entries = self.partitions[partition]
        for at, entry in entries.items():
            if at >= offset and entry.acknowledged_ms >= time_ms:
                entries[at] = replace(entry, may_be_cut=True)

    def allow_loss(self, partition: int, start: int, end: int | None) -> None:
        """The present records from ``start`` to before ``end`` may be gone. None: to the last."""
        entries = self.partitions[partition]
        for at, entry in entries.items():
            if start <= at and (end is None or at < end):
                entries[at] = replace(entry, may_be_cut=True, may_be_lost=True)

    def settle(self, partition: int, end_offset: int) -> int:
        """Learn where a partition ends. Returns the number of records that were cut off."""
        entries = self.partitions[partition]
        cut = [offset for offset in entries if offset >= end_offset]
        if owed := [offset for offset in cut if not entries[offset].may_be_cut]:
            raise Violation(
                f"{self.name}/{partition} ends at {end_offset}, and lacks {len(owed)} acknowledged "
                f"records up to offset {max(owed)}"
            )
        for offset in cut:
            del entries[offset]
        for offset, entry in entries.items():
            if entry.may_be_cut:
                entries[offset] = replace(entry, may_be_cut=False)
        if partition in self.trimmed:
            self.trimmed[partition] = min(self.trimmed[partition], end_offset)
        return len(cut)

    def check(self, partition: int, found: Mapping[int, Content], now_ms: int) -> Counter[str]:
        """Compare all that a reader has found in a partition until ``now_ms`` with the entries.

        Returns the number of missing records for each reason. Raises Violation.
        """
        entries, name = self.partitions[partition], f"{self.name}/{partition}"
        for offset, content in found.items():
            expected = entries[offset].content if offset in entries else "no record"
            if content != expected and (offset in entries or content not in self.in_doubt):
                raise Violation(f"{name} has {content} at offset {offset}, instead of {expected}")
        newest = {entries[offset].content.key: offset for offset in sorted(entries)}
        missing = {
            offset: self._reason_to_lack(partition, offset, newest, now_ms)
            for offset in entries
            if offset not in found
        }
        if lost := [offset for offset, reason in missing.items() if reason is None]:
            raise Violation(
                f"{name} has lost {len(lost)} of {len(entries)} acknowledged records, from offset "
                f"{min(lost)} to {max(lost)}"
            )
        if self.kind is Kind.COMPACTED:
            for offset, content in found.items():
                last = newest[content.key]
                if last not in found and not entries[last].may_be_lost:
                    raise Violation(f"{name} has a deleted key again at offset {offset}")
        return Counter(missing.values())

    def _reason_to_lack(
        self, partition: int, offset: int, newest: Mapping[bytes | None, int], now_ms: int
    ) -> str | None:
        entry = self.partitions[partition][offset]
        key, value = entry.content
        age_ms = now_ms - entry.sent_ms
        if offset < self.trimmed.get(partition, 0):
            return "a trim"
        if entry.may_be_lost:
            return "an accident"
        if self.retention_ms is not None and age_ms >= self.retention_ms:
            return "retention"
        if key in self.erased:
            return "erasure"
        if self.kind is Kind.COMPACTED:
            is_old_tombstone = value is None and age_ms >= self.tombstone_retention_ms
            if offset < newest[key] or is_old_tombstone:
                return "compaction"
        return None


@dataclass(slots=True)
class Ledger:
    """The topics of one cluster by their names, which the scenario never uses twice."""

    topics: dict[str, TopicLedger] = field(default_factory=dict)

    @property
    def existing(self) -> list[TopicLedger]:
        return [each for each in self.topics.values() if each.kept_until_ms is None]

    @property
    def deleted(self) -> list[TopicLedger]:
        return [each for each in self.topics.values() if each.kept_until_ms is not None]

    def copy(self) -> "Ledger":
        return Ledger({name: each.copy() for name, each in self.topics.items()})

    def take_topics_of(self, earlier: "Ledger") -> None:
        """Undo all changes of topics since ``earlier``, and keep the later records."""
        later, self.topics = self.topics, earlier.copy().topics
        for name in sorted(self.topics.keys() & later.keys()):
            before = self.topics[name]
            partitions = later[name].partitions[: len(before.partitions)]
            self.topics[name] = replace(
                later[name], partitions=partitions, kept_until_ms=before.kept_until_ms
            )

    def allow_cut(self, time_ms: int) -> None:
        """Each partition may end before any record that was acknowledged from this time on."""
        for topic in self.topics.values():
            for partition in range(len(topic.partitions)):
                topic.allow_cut(partition, time_ms=time_ms)
