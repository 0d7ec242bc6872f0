"""Checks each committed row of a group's table against what the members hold at that moment."""

from collections.abc import Callable
from typing import Any

from quorumlog._shared.tables.rows import StoredRow
from quorumlog.client.consuming.consumer import AsyncConsumer
from quorumlog.client.groups.jobs import AsyncJob
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.pending_jobs import Pending
from quorumlog.server.groups import queue_state
from sim.coordination.ledger import Ledger
from sim.history import GroupHistory, Violation
from support.faults.group_programs import INPUT_PARTITIONS, assignment_of
from support.history.groups import GroupCheck, Place, QueueCheck, places_before, states_by_place


class _MembersLedger(Ledger):
    """What consumer groups and queues have in common. The methods raise Violation."""

    def __init__(self, check: Any, history: GroupHistory, now_s: Callable[[], float]) -> None:
        super().__init__(check.name, history, now_s)
        self.check = check
        self.positions: dict[int, int] = {}

    @property
    def all_positions(self) -> list[int]:
        """By partition, with 0 where none is stored."""
        return [self.positions.get(partition, 0) for partition in range(INPUT_PARTITIONS)]

    @property
    def has_undelivered(self) -> bool:
        """Whether outputs or dead letters have not reached their topics."""
        dead = keys.DEAD.encode()
        return self.has_pending_parts or any(key.startswith(dead) for key in self._live)

    def report(self, event: str, at_s: float, *fields: Any) -> None:
        getattr(self.check, event)(at_s, *fields)

    def _restored(self, found: StoredRow) -> None:
        super()._restored(found)
        if found.key.startswith(keys.POSITION.encode()):
            self.positions[int(found.key.rpartition(b"/")[2])] = int(found.row.value)

    def _key_changed(self, found: StoredRow, appended_s: float) -> None:
        key = found.key.decode()
        # The keys of a static member's seat are the only ones with a time to live.
        super()._key_changed(found._replace(expired=found.expired and "@" not in key), appended_s)
        if key.startswith(keys.POSITION):
            partition, position = int(key.rpartition("/")[2]), int(found.row.value)
            if position < self.positions.get(partition, 0):
                raise Violation(f"{self.name}: {key} moves from {self.positions} to {position}")
            self.positions[partition] = position


class GroupLedger(_MembersLedger):
    """The table of a consumer group."""

    check: GroupCheck

    def __init__(self, check: GroupCheck, history: GroupHistory, now_s: Callable[[], float]):
        super().__init__(check, history, now_s)
        self._consumers: list[AsyncConsumer[bytes]] = []
        self._owners: dict[int, tuple[str, int, int]] = {}
        """By partition: the key, the token and the epoch."""

    def got(self, consumer: AsyncConsumer[bytes]) -> None:
        self._consumers.append(consumer)

    def _restored(self, found: StoredRow) -> None:
        super()._restored(found)
        key = found.key.decode(errors="replace")
        if key.startswith(keys.SEAT) and (seat := keys.parse_seat_key(key))[1] == keys.OWNS:
            self._owner_changed(key, seat[2].partition, found)

    def report(self, event: str, at_s: float, *fields: Any) -> None:
        if event == "read":
            self._check_read(*fields)
        super().report(event, at_s, *fields)

    def _check_read(self, partition: int, offset: int, epoch: int, is_valid: bool) -> None:
        _, token, present = self._owners.get(partition, ("", 0, 0))
        if epoch != present or token not in self._leases:
            raise Violation(f"{self.name}: {partition} is read in epoch {epoch}: {self._owners}")
        is_first = epoch not in self.check.partitions[partition].read
        if is_first and offset != self.positions[partition]:
            raise Violation(f"{self.name}: {partition} begins at {offset}: {self.positions}")

    def _key_changed(self, found: StoredRow, appended_s: float) -> None:
        super()._key_changed(found, appended_s)
        key = found.key.decode()
        if key.startswith(keys.POSITION) and found.row.value != b"0":
            self._check_commit(int(key.rpartition("/")[2]), int(found.row.value))
        elif (seat := keys.parse_seat_key(key)) and seat[1] == keys.OWNS:
            self._owner_changed(key, seat[2].partition, found)

    def _check_commit(self, partition: int, position: int) -> None:
        _, token, epoch = self._owners.get(partition, ("", 0, 0))
        known = self.check.partitions[partition]
        if token not in self._leases or position - 1 not in known.read.get(epoch, ()):
            raise Violation(
                f"{self.name}: position {position} of {partition} is not from its owner in epoch "
                f"{epoch}: {known}"
            )
        if position > known.processed:
            raise Violation(f"{self.name}: position {position} of {partition} skips: {known}")

    def _owner_changed(self, key: str, partition: int, found: StoredRow) -> None:
        before, _, epoch = self._owners.pop(partition, (key, 0, 0))
        if before != key:
            raise Violation(f"{self.name}: {key} is written while {before} exists")
        for epochs, is_valid in map(assignment_of, self._consumers):
            if is_valid and epochs.get(partition) == epoch:
                raise Violation(f"{self.name}: {key} changes while a valid member has it")
        if (owner := keys.decode(keys.Owner, found.row.value)) is not None:
            self._owners[partition] = key, owner.token, found.row.revision


class QueueLedger(_MembersLedger):
    """The table of a queue."""

    check: QueueCheck

    def __init__(self, check: QueueCheck, history: GroupHistory, now_s: Callable[[], float]):
        super().__init__(check, history, now_s)
        self._chunks: dict[str, dict[Place, Pending]] = {}
        self._pending: dict[Place, Pending] = {}
        self._jobs: dict[Place, AsyncJob[bytes]] = {}
        self._deliveries: dict[tuple[int, int], int] = {}
        """The revision that has answered each request, by its token and its sequence."""

    @property
    def finished(self) -> set[Place]:
        """The records that the queue never delivers again."""
        return places_before(self.all_positions) - self._pending.keys()

    def _restored(self, found: StoredRow) -> None:
        super()._restored(found)
        if found.key.startswith(keys.PENDING.encode()):
            key = found.key.decode()
            self._chunks[key] = states_by_place(key, found.row.value)
            self._pending |= self._chunks[key]

    def got(self, job: AsyncJob[bytes]) -> None:
        place = job.partition, job.offset
        stored = self._pending.get(place)
        delivery = job._session.lease.id, job.attempt
        if stored is None or (stored.holder, stored.attempts) != delivery:
            raise Violation(f"{self.name}: {job} is delivered, but {stored} is committed")
        self._jobs[place] = job

    def _key_changed(self, found: StoredRow, appended_s: float) -> None:
        super()._key_changed(found, appended_s)
        key = found.key.decode()
        if key.startswith(keys.BLOCKED) and found.row.value is not None:
            self._check_blocked(int(key.rpartition("/")[2]))
        if not key.startswith(keys.PENDING):
            return
        source, _ = keys.parse_numbered(key, keys.PENDING)
        before = self._chunks.get(key, {})
        after = self._chunks[key] = states_by_place(key, found.row.value)
        for place in before | after:
            self._check_change(place, before.get(place), after.get(place), found.row.revision)
            self._pending.pop(place, None)
        self._pending |= after
        if (count := self._unfinished(source.partition)) > queue_state.MAX_UNFINISHED:
            raise Violation(f"{self.name}: {source} has {count} unfinished records")

    def _unfinished(self, partition: int) -> int:
        return sum(place[0] == partition for place in self._pending)

    def _check_blocked(self, partition: int) -> None:
        self.check.counts["blocked partitions"] += 1
        if (count := self._unfinished(partition)) < queue_state.MAX_PENDING:
            raise Violation(f"{self.name}: {partition} is blocked by only {count} records")

    def _check_change(
        self, place: Place, before: Pending | None, after: Pending | None, revision: int
    ) -> None:
        old, new = ((each.holder, each.sequence) if each else (0, 0) for each in (before, after))
        # The leader writes the position after the states.
        if before is None and place[1] < self.positions.get(place[0], 0):
            raise Violation(f"{self.name}: {place} was finished, and is pending again")
        if before and not before.holder and after is None:
            raise Violation(f"{self.name}: {place} is gone, although no worker had it: {before}")
        if old != new and place in self._jobs and self._jobs[place].is_held:
            raise Violation(f"{self.name}: {self._jobs[place]} is held, but becomes {after}")
        if old != new and new[0] and self._deliveries.setdefault(new, revision) != revision:
            raise Violation(f"{self.name}: request {new} gets records for the second time")
