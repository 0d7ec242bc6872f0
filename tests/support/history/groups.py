"""Checks what the members of consumer groups and the workers of queues have seen.

The methods are the events that :mod:`support.faults.group_programs` reports. They must be called in
the order of ``at_s``, a time that all processes share, and raise Contradiction. A program reads
that time before it checks its lease, and after it has got an acknowledgement. So a pause between
the two cannot cause a false report.

The value of each record is ``partition offset``.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from quorumlog.client.groups.models import GroupInfo
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.pending_jobs import Pending, record_of, states_in
from support.history.tables import Contradiction

Place = tuple[int, int]
"""A partition and an offset."""


def value_at(partition: int, offset: int) -> bytes:
    return b"%d %d" % (partition, offset)


def place_of(value: bytes) -> Place:
    partition, offset = value.split()
    return int(partition), int(offset)


def places_before(positions: Iterable[int]) -> set[Place]:
    """All records before these positions, which are those of the partitions from 0 on."""
    return {(number, offset) for number, end in enumerate(positions) for offset in range(end)}


def states_by_place(key: str, value: bytes | None) -> dict[Place, Pending]:
    """The unfinished records in a key ``keys.PENDING`` of a queue."""
    source, chunk = keys.parse_numbered(key, keys.PENDING)
    records = [record_of(source, chunk, state) for state in sorted(states_in(value or b""))]
    return {(source.partition, each.offset): each for each in records}


@dataclass(slots=True)
class _Partition:
    epoch: int = 0
    """The newest one that a member with a valid lease has had."""
    processed: int = 0
    """All records before this offset are processed."""
    acknowledged: int = 0
    read: dict[int, range] = field(default_factory=dict)
    """The offsets that were returned in each epoch."""
    following: dict[int, int] = field(default_factory=dict)
    """By epoch: the offset that has to be read next."""


class GroupCheck:
    """One consumer group that reads one topic."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.counts = Counter[str]()
        self.partitions: defaultdict[int, _Partition] = defaultdict(_Partition)

    def owns(self, at_s: float, partition: int, epoch: int) -> None:
        """A member with a valid lease has the partition."""
        known = self.partitions[partition]
        if epoch < known.epoch:
            raise Contradiction(
                f"{self.name}: partition {partition} has valid owners in epochs {epoch} and "
                f"{known.epoch}"
            )
        self.counts["assignments"] += epoch > known.epoch
        known.epoch = epoch

    def read(self, at_s: float, partition: int, offset: int, epoch: int, is_valid: bool) -> None:
        known = self.partitions[partition]
        if offset != known.following.get(epoch, min(offset, known.processed)):
            raise Contradiction(f"{self.name}: {partition}/{offset} is read after {known}")
        if is_valid and offset < known.acknowledged:
            raise Contradiction(
                f"{self.name}: {partition}/{offset} is read after position {known.acknowledged} "
                "was acknowledged"
            )
        before = known.read.get(epoch, range(offset, offset))
        known.read[epoch] = range(before.start, max(before.stop, offset + 1))
        known.following[epoch] = offset + 1

    def rewound(self, at_s: float, partition: int, epoch: int) -> None:
        """A transaction was not committed, so the member may read records again."""
        self.partitions[partition].following.pop(epoch, None)

    def processed(self, at_s: float, partition: int, offset: int) -> None:
        known = self.partitions[partition]
        self.counts["records processed again"] += offset < known.processed
        known.processed = max(known.processed, offset + 1)

    def committed(self, at_s: float, partition: int, position: int) -> None:
        known = self.partitions[partition]
        known.acknowledged = max(known.acknowledged, position)

    def restore(self, old: "GroupCheck", positions: Sequence[int]) -> None:
        """Begin with the positions of a restored cluster. ``old`` has all events before it."""
        for partition, position in enumerate(positions):
            if position > old.partitions[partition].processed:
                raise Contradiction(
                    f"{self.name}: the restored position {position} of {partition} skips: "
                    f"{old.partitions[partition]}"
                )
            self.partitions[partition] = _Partition(processed=position, acknowledged=position)

    def check_end(self, ends: Sequence[int]) -> None:
        """``ends`` has the number of records in each partition."""
        found = [self.partitions[partition].processed for partition in range(len(ends))]
        if found != list(ends):
            raise Contradiction(f"{self.name} has processed {found} of {ends} records")


@dataclass(slots=True)
class _Record:
    delivered_s: dict[int, float] = field(default_factory=dict)
    """By attempt."""
    held_attempt: int = 0
    """The last one that a worker with a valid lease has had."""
    due_s: dict[int, float] = field(default_factory=dict)
    """By attempt: the earliest time for it."""
    sent: set[str] = field(default_factory=set)
    """The outcomes that workers have chosen."""
    final: str = ""
    """The acknowledged outcome that has finished the record."""


class QueueCheck:
    """One queue that reads one topic. ``drift`` is the most by which a node's clock is too fast."""

    def __init__(self, name: str, max_attempts: int, is_ordered: bool, drift: float = 0.0) -> None:
        self.name = name
        self.max_attempts = max_attempts
        self.is_ordered = is_ordered
        self.counts = Counter[str]()
        self.records: defaultdict[Place, _Record] = defaultdict(_Record)
        self._drift = drift
        self._given_back: set[tuple[int, int, int]] = set()
        self._newest: dict[tuple[int, str], int] = {}
        """The last offset of each key that a worker has held."""

    def scheduled(self, at_s: float, partition: int, offset: int, delay_s: float) -> None:
        """A record with a delay is about to be appended."""
        self.records[partition, offset].due_s[1] = at_s + delay_s

    def delivered(self, at_s: float, partition: int, offset: int, attempt: int) -> None:
        record = self.records[partition, offset]
        delivery = partition, offset, attempt
        is_repeated = attempt in record.delivered_s and delivery not in self._given_back
        self._given_back.discard(delivery)
        if is_repeated or not 1 <= attempt <= self.max_attempts:
            raise Contradiction(
                f"{self.name}: {partition}/{offset} has attempt {attempt} of {self.max_attempts} "
                f"after {record}"
            )
        record.delivered_s.setdefault(attempt, at_s)
        self.counts["jobs"] += 1

    def cut_off(self, at_s: float, partition: int, offset: int, attempt: int) -> None:
        """A worker that stops gives the job back, so this attempt can be delivered once more."""
        self._given_back.add((partition, offset, attempt))

    def holds(self, at_s: float, partition: int, offset: int, attempt: int, key: str) -> None:
        """A worker with a valid lease has the record, and has not settled it."""
        record = self.records[partition, offset]
        if record.final or attempt < record.held_attempt:
            raise Contradiction(
                f"{self.name}: attempt {attempt} of {partition}/{offset} is held after {record}"
            )
        record.held_attempt = attempt
        if self.is_ordered and key:
            if offset < (newest := self._newest.get((partition, key), 0)):
                raise Contradiction(
                    f"{self.name}: {partition}/{offset} is held after {newest} of key {key!r}"
                )
            self._newest[partition, key] = offset

    def settling(self, at_s: float, partition: int, offset: int, outcome: str) -> None:
        self.records[partition, offset].sent.add(outcome)

    def settled(
        self,
        at_s: float,
        partition: int,
        offset: int,
        attempt: int,
        outcome: str,
        sent_s: float,
        delay_s: float,
    ) -> None:
        record = self.records[partition, offset]
        if outcome == "release" and attempt < self.max_attempts:
            record.due_s[attempt + 1] = sent_s + delay_s / (1 + self._drift)
        elif record.final or attempt < record.held_attempt:
            raise Contradiction(
                f"{self.name}: {outcome} of attempt {attempt} of {partition}/{offset} is "
                f"acknowledged after {record}"
            )
        else:
            record.final = outcome

    def restore(
        self, old: "QueueCheck", finished: set[Place], dead: Iterable[tuple[bytes, int]]
    ) -> None:
        """Begin with the finished records and the dead letters of a restored cluster. ``old`` has
        all events before it."""
        attempts = self._attempts_of(dead)
        if both := sorted(attempts.keys() - finished):
            raise Contradiction(f"{self.name}: the dead letters {both} are also in the queue")
        for place in sorted(finished):
            # The backup may have an outcome that the old cluster did not commit in the end.
            final = "reject" if place in attempts else "accept"
            record = _Record({1: 0.0}, sent=old.records[place].sent, final=final)
            if fault := self._fault_of(record, attempts.get(place)):
                raise Contradiction(f"{self.name}: the restored {place} {fault}: {record}")
            self.records[place] = record

    def skip(self, finished: Iterable[Place]) -> None:
        """Take these records as accepted, whatever has happened to them."""
        self.records.update({place: _Record(sent={"accept"}, final="accept") for place in finished})

    def _attempts_of(self, dead: Iterable[tuple[bytes, int]]) -> dict[Place, int]:
        attempts: dict[Place, int] = {}
        for value, count in dead:
            if place_of(value) in attempts:
                raise Contradiction(f"{self.name}: {value!r} is a dead letter twice")
            attempts[place_of(value)] = count
        return attempts

    def check_end(self, ends: Sequence[int], dead: Iterable[tuple[bytes, int]]) -> None:
        """``dead`` has the value and the attempts of each dead letter."""
        attempts = self._attempts_of(dead)
        self.counts["dead letters"] = len(attempts)
        for partition, end in enumerate(ends):
            for offset in range(end):
                record, count = self.records[partition, offset], attempts.get((partition, offset))
                if fault := self._fault_of(record, count):
                    raise Contradiction(f"{self.name}: {partition}/{offset} {fault}: {record}")

    def _fault_of(self, record: _Record, dead_after: int | None) -> str:
        for attempt, due_s in record.due_s.items():
            if any(at >= attempt and at_s < due_s for at, at_s in record.delivered_s.items()):
                return "was delivered early"
        if dead_after is None:
            is_accepted = "accept" in record.sent and record.final in ("", "accept")
            return "" if is_accepted else "is neither accepted nor a dead letter"
        if record.final == "accept":
            return "is accepted, and a dead letter"
        least = max(record.delivered_s) if "reject" in record.sent else self.max_attempts
        if not least <= dead_after <= self.max_attempts:
            return f"is a dead letter after {dead_after} attempts"
        return ""


def check_copies(
    outputs: Sequence[Sequence[tuple[int, bytes]]], ends: Sequence[int], starts: Sequence[int] = ()
) -> None:
    """Check that each record is copied once and in order, and that offsets have no gaps.

    ``outputs`` has the offsets and values in each partition of the target. The offset of an input
    decides its partition there. The inputs begin at ``starts``, or at 0.
    """
    for target, records in enumerate(outputs):
        if [offset for offset, _ in records] != list(range(len(records))):
            raise Contradiction(f"the copies in partition {target} have gaps: {records}")
        places = [place_of(value) for _, value in records]
        for source, end in enumerate(ends):
            found = [offset for partition, offset in places if partition == source]
            inputs = range(starts[source] if starts else 0, end)
            if found != [offset for offset in inputs if offset % len(outputs) == target]:
                raise Contradiction(
                    f"partition {target} has the copies {found} of the {end} records of {source}"
                )


def is_settled(group: GroupInfo, members: int) -> bool:
    """Whether the group has this number of members, no lag, and a balanced assignment."""
    if group.lag or len(group.members) != members:
        return False
    if group.kind == "queue":
        return True
    seats = {each.id: each.instance or each.id for each in group.members}
    loads = Counter(seats.get(each.member) for each in group.partitions)
    counts = [loads[seat] for seat in seats.values()]
    return None not in loads and max(counts) - min(counts) <= 1
