"""Compares what the members of a group hold and process with its table. Raises Violation."""

import json
from collections import Counter
from collections.abc import Callable, Collection, Iterable
from typing import Any, Final, Protocol

from quorumlog.client.consuming.consumer import AsyncConsumer
from quorumlog.protocol import group_keys as keys
from quorumlog.server.kafka.wire.codes import Code
from sim.history import GroupHistory, Violation
from sim.kafka.group_ledger import Commit, GroupLedger
from sim.process import Process
from sim.seats.seeds import NEW
from support.faults.group_programs import assignment_of

PARTITIONS: Final = range(5)


class Holder(Protocol):
    """A Kafka member, which reads the partitions in ``owned``."""

    id: str
    instance: str | None
    protocol: str
    epoch: int
    process: Process
    owned: set[int]


class SeatLedger(GroupLedger):
    """A session has ended when the table no longer has the key of its member.

    Attributes:
        offsets: the committed position of each partition.
        moves: it grows whenever a partition is given, recalled or taken.
    """

    def __init__(
        self, name: str, history: Callable[[str], GroupHistory | None], counts: Counter[str]
    ) -> None:
        super().__init__(name, history, counts)
        self.offsets = dict.fromkeys(PARTITIONS, 0)
        self.moves = 0
        self.holders: list[Holder] = []
        self.natives: dict[Process, AsyncConsumer[bytes]] = {}
        self._processed = dict.fromkeys(PARTITIONS, 0)
        """The offset before which all records are processed."""
        self._told: dict[tuple[str, int], list[set[int]]] = {}
        """The committed assignments, by member and epoch."""
        self._was_pending: set[int] = set()
        """The numbers of commits."""

    # -- the table -----------------------------------------------------------------------------

    def _changed(self, key: str, value: bytes | None) -> None:
        before = self._live.pop(key, None)
        seat = keys.parse_seat_key(key) if key.startswith(keys.SEAT) else None
        self.moves += seat is not None
        if value is None:
            return
        if seat is not None and seat[1] == keys.OWNS and before is None:
            self._check_is_free(seat[0], seat[2])
        self._live[key] = value
        if key == keys.KAFKA_GENERATION:
            self._generation = int(value)
        elif key == keys.KAFKA_MEMBERS and before is not None:
            self._counts["returns to the classic protocol"] += before == keys.SEATED_MARK != value
            self._counts["conversions"] += before != keys.SEATED_MARK == value
        elif key.startswith(keys.KAFKA_MEMBER) and "epoch" in (member := json.loads(value)):
            told = self._told.setdefault((member["id"], member["epoch"]), [])
            told.append(set(_epochs_in(member["assigned"])))
        elif key.startswith(keys.POSITION):
            self._offset_changed(int(key.rpartition("/")[2]), int(value))
        elif key.startswith(keys.KAFKA_COMMIT):
            self._note_changed(int(key.rpartition("/")[2]), json.loads(value))
        elif key.startswith(keys.KAFKA_PENDING):
            number = int(json.loads(json.loads(value)["note"])["metadata"])
            if number not in self._was_pending:
                self._was_pending.add(number)
                self._check_sender(self._commits[number])

    def _check_is_free(self, seat: str, source: keys.Source) -> None:
        for key in self._live:
            if key.startswith(keys.SEAT) and key.endswith(f"/{keys.OWNS}/{source}"):
                raise Violation(f"two owners: {seat} gets {source} beside {key}")
            if key.startswith(f"{keys.KAFKA_PENDING}{source}/") and not seat.startswith("k"):
                raise Violation(f"the native seat {seat} gets {source} before the end of {key}")

    def _offset_changed(self, partition: int, offset: int) -> None:
        self.offsets[partition] = offset
        if offset > self._processed[partition]:
            raise Violation(f"skip: {partition} is committed at {offset}, not {self._processed}")

    def _note_changed(self, partition: int, note: Any) -> None:
        if not note["metadata"]:
            return
        number = int(note["metadata"])
        commit = self._commits[number]
        commit.is_stored = True
        if commit.refusal:
            raise Violation(f"{commit} is refused, but stored")
        if number not in self._was_pending:
            self._check_sender(commit)
        position = note["offset"], note["leader_epoch"], note["metadata"]
        self._positions.setdefault(partition, []).append(position)

    def _check_sender(self, commit: Commit) -> None:
        """An earlier epoch may commit where its member has had the partition since."""
        stored = self._live.get(keys.KAFKA_MEMBER + commit.member)
        if stored is None:
            raise Violation(f"stale commit: {commit} is not from one of {self.members}")
        member = json.loads(stored)
        if member.get("classic", True):
            is_current = commit.generation == self._generation
        else:
            since = _epochs_in(member["assigned"]) | _epochs_in(member["revoking"])
            is_current = commit.generation == member["epoch"] or all(
                at in since and since[at] <= commit.generation for at in commit.positions
            )
        if not is_current:
            raise Violation(f"stale commit: {commit} in {self._generation}, from {member}")

    # -- members -------------------------------------------------------------------------------

    def told(self, member: str, epoch: int, partitions: set[int] | None) -> None:
        self.catch_up()
        committed = self._told.get((member, epoch))
        if committed is None or (partitions is not None and partitions not in committed):
            raise Violation(f"{member} is told {partitions} in {epoch}, but {committed} is stored")

    def committed(self, commit: Commit, code: Code) -> None:
        is_stale = code is Code.STALE_MEMBER_EPOCH
        self._counts["commits of a stale epoch"] += is_stale
        super().committed(commit, Code.ILLEGAL_GENERATION if is_stale else code)

    def takes(self, holder: Holder, partitions: Collection[int]) -> None:
        self.catch_up()
        self.moves += len(partitions)
        self._counts["taken partitions"] += len(partitions)
        for at in partitions if self._has_session(holder) else ():
            if others := self.readers_of(at):
                raise Violation(f"two owners: {holder.id} takes {at} from {others}")

    def native_reads(self, partition: int) -> None:
        self.catch_up()
        self._counts["reads beside Kafka members"] += bool(self.members)
        if others := self._kafka_readers_of(partition):
            raise Violation(f"two owners: a native member reads {partition} beside {others}")

    def readers_of(self, partition: int) -> list[str]:
        """The members whose sessions go on."""
        readers = self._kafka_readers_of(partition)
        for process, consumer in self.natives.items():
            epochs, is_valid = assignment_of(consumer)
            if process.alive and is_valid and partition in epochs:
                readers.append(process.name)
        return readers

    def _kafka_readers_of(self, partition: int) -> list[str]:
        return [it.id for it in self.holders if partition in it.owned and self._has_session(it)]

    def _has_session(self, holder: Holder) -> bool:
        # As in Kafka, a static classic member keeps its key when a rebalance goes on without it.
        if holder.protocol != NEW and holder.instance and holder.epoch < self._generation:
            return False
        return holder.process.alive and keys.KAFKA_MEMBER + holder.id in self._live

    # -- records -------------------------------------------------------------------------------

    def processed(self, partition: int, offsets: range) -> None:
        if offsets.start > self._processed[partition]:
            raise Violation(f"skip: {partition} goes on with {offsets} after {self._processed}")
        self._processed[partition] = max(self._processed[partition], offsets.stop)


def _epochs_in(by_topic: dict[str, Iterable[tuple[int, int]]]) -> dict[int, int]:
    return dict(pair for pairs in by_topic.values() for pair in pairs)
