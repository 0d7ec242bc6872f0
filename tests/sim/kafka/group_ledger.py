"""Compares what the clients of a group are told with its table. The methods raise Violation."""

import json
from base64 import b64decode
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final

from quorumlog._shared.tables.rows import decode_rows
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.names import GROUP_TABLE, SHARED_GROUPS
from quorumlog.server.groups.stores.shared import scope_of
from quorumlog.server.kafka.wire.codes import Code
from sim.history import GroupHistory, Violation

NOT_STORED: Final = (
    Code.ILLEGAL_GENERATION,
    Code.UNKNOWN_MEMBER_ID,
    Code.REBALANCE_IN_PROGRESS,
    Code.FENCED_INSTANCE_ID,
)
"""These errors of a commit are final."""

Position = tuple[int, int, str]
"""The offset, the leader epoch and the metadata of a commit."""

_OF_COMMITS: Final = keys.POSITION, keys.KAFKA_COMMIT, keys.KAFKA_GENERATION
_NO_POSITION: Final = (-1, -1, "")


@dataclass(slots=True)
class Commit:
    """``member`` is empty for a consumer that assigns itself the partitions."""

    member: str
    generation: int
    positions: dict[int, Position]
    is_stored: bool = False
    refusal: Code | None = None


class GroupLedger:
    """Each commit has its number as the metadata. So the table shows which commits it has."""

    def __init__(
        self, name: str, history: Callable[[str], GroupHistory | None], counts: Counter[str]
    ) -> None:
        """``history`` returns that of a table, once a client has created it."""
        self.name = name
        self._history = history
        self._counts = counts
        self._commits: list[Commit] = []
        self.was_shared = self.has_moved = False
        self._batches: Counter[str] = Counter()
        """By table: the number that were read."""
        self._shared_commits: dict[str, bytes] = {}
        self._copy: dict[str, bytes] = {}
        """What the group's own table has got from the shared one."""
        self._live: dict[str, bytes] = {}
        self._positions: dict[int, list[Position]] = {}
        """All that each partition has had."""
        self._generation = 0
        self._assignments: set[tuple[int, bytes]] = set()
        """The stored ones, with their generations."""
        self._plans: dict[int, int] = {}

    # -- the table -----------------------------------------------------------------------------

    def catch_up(self) -> None:
        scope = scope_of(self.name)
        for key, value in self._new_rows(SHARED_GROUPS):
            if key.startswith(scope):
                self._changed_in_shared(key.removeprefix(scope), value)
        for key, value in self._new_rows(GROUP_TABLE + self.name):
            if self.was_shared and not self.has_moved:
                self._copied(key, value)
            else:
                self._changed(key, value)

    def _new_rows(self, table: str) -> Iterator[tuple[str, bytes | None]]:
        history = self._history(table)
        while history is not None and self._batches[table] < len(history.committed):
            self._batches[table] += 1
            for found in decode_rows(history.committed[self._batches[table] - 1], 0):
                yield found.key.decode(errors="replace"), found.row.value

    def _changed_in_shared(self, key: str, value: bytes | None) -> None:
        self.was_shared = True
        if not self.has_moved:
            self._changed(key, value)
            if value is not None and key.startswith(_OF_COMMITS):
                self._shared_commits[key] = value
        elif value is not None:
            raise Violation(f"{self.name}: the shared table changes {key} after the move")

    def _copied(self, key: str, value: bytes | None) -> None:
        if key == keys.MOVED_IN:
            commits = {it: data for it, data in self._copy.items() if it.startswith(_OF_COMMITS)}
            if commits != self._shared_commits:
                raise Violation(f"{self.name}: {commits} is no copy of {self._shared_commits}")
            self._live = self._copy
            self.has_moved = True
            self._counts["moved groups"] += 1
        elif value is None:
            self._copy.pop(key, None)
        else:
            self._copy[key] = value

    def _changed(self, key: str, value: bytes | None) -> None:
        if value is None:
            self._live.pop(key, None)
            return
        self._live[key] = value
        if key == keys.KAFKA_GENERATION:
            if int(value) < self._generation:
                raise Violation(f"{self.name}: generation {value!r} follows {self._generation}")
            self._generation = int(value)
        elif key == keys.KAFKA_MEMBERS:
            for member in json.loads(value)["members"]:
                self._assignments.add((self._generation, b64decode(member["assignment"])))
        elif key.startswith(keys.KAFKA_COMMIT):
            note = json.loads(value)
            position = note["offset"], note["leader_epoch"], note["metadata"]
            self._position_changed(int(key.rpartition("/")[2]), position)

    def _position_changed(self, partition: int, position: Position) -> None:
        history = self._positions.setdefault(partition, [_NO_POSITION])
        if int(position[2] or -1) < int(history[-1][2] or -1):
            raise Violation(f"{self.name}: commit {position} replaces the later {history[-1]}")
        history.append(position)
        if position == _NO_POSITION:
            return
        commit = self._commits[int(position[2])]
        commit.is_stored = True
        if commit.member:
            is_member = keys.KAFKA_MEMBER + commit.member in self._live
            if commit.generation != self._generation or not is_member:
                raise Violation(
                    f"{self.name}: {commit} is stored in generation {self._generation}, whose "
                    f"members are {self.members}"
                )
        if commit.refusal or commit.positions.get(partition) != position:
            raise Violation(f"{self.name}: {partition} has {position} from {commit}")

    @property
    def members(self) -> list[str]:
        prefix = keys.KAFKA_MEMBER
        return [key.removeprefix(prefix) for key in self._live if key.startswith(prefix)]

    def pending_offsets(self) -> list[str]:
        """The keys of the offsets whose transactions have not ended here."""
        self.catch_up()
        return [key for key in self._live if key.startswith(keys.KAFKA_PENDING)]

    def positions(self, partition: int) -> list[Position]:
        self.catch_up()
        return self._positions.setdefault(partition, [_NO_POSITION])

    # -- what clients are told -----------------------------------------------------------------

    def joined(self, member: str, generation: int) -> None:
        self.catch_up()
        if generation > self._generation:
            raise Violation(f"{self.name}: generation {generation} of {member} is not committed")

    def synced(self, seat: str, generation: int, assignment: bytes) -> list[int]:
        """An assignment names its plan, its member and its partitions. Returns the partitions."""
        self.catch_up()
        if not assignment or (generation, assignment) not in self._assignments:
            raise Violation(f"{self.name}: {assignment!r} is not committed in {generation}")
        plan, owner, partitions = json.loads(assignment)
        self._counts["generations"] += generation not in self._plans
        if self._plans.setdefault(generation, plan) != plan or owner != seat:
            raise Violation(
                f"{self.name}: {seat} gets {assignment!r} in generation {generation}, whose plan "
                f"is {self._plans[generation]}"
            )
        return partitions

    def new_commit(self, member: str, generation: int, read: dict[int, tuple[int, int]]) -> Commit:
        """``read`` has the offset and the leader epoch of each partition."""
        positions = {at: (*each, str(len(self._commits))) for at, each in read.items()}
        self._commits.append(Commit(member, generation, positions))
        return self._commits[-1]

    def committed(self, commit: Commit, code: Code) -> None:
        self.catch_up()
        if code is Code.NONE:
            self._counts["Kafka commits"] += 1
            if any(each not in self.positions(at) for at, each in commit.positions.items()):
                raise Violation(f"{self.name}: {commit} is acknowledged, but not stored")
        elif code in NOT_STORED:
            self._counts["refused commits"] += 1
            commit.refusal = code
            if commit.is_stored:
                raise Violation(f"{self.name}: {commit} is refused, but stored")

    def check_position(self, partition: int, found: Position, known: int) -> None:
        """``known`` is the number of positions that the partition had before the request."""
        if found not in (allowed := self.positions(partition)[known - 1 :]):
            raise Violation(f"{self.name}: {partition} is at {found}, not at one of {allowed}")
