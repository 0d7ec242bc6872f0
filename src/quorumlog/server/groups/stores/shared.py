"""Serves the table that many groups of Kafka's clients share.

A group has the same keys here as in a table of its own, each behind the group's *scope*: a hash of
its id. Callers see only that part, as if it were a table (:class:`SharedGroup`). A group exists
while it has the key ``SHARED_ID``.

One rule tells where a group lives: **as soon as its own table exists, this table refuses it.** The
leader learns that from its copy of the metadata, which may be older than that of an earlier leader.
So each creation and each move stores the index of the metadata that it has relied on, and a leader
serves only when it has applied that index.
"""

import hashlib
from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import islice
from typing import Final

from quorumlog._base.runtime.logger import get_logger
from quorumlog._shared.tables.replica import TableReplica
from quorumlog._shared.tables.server import Outcome, TableServer
from quorumlog._shared.tables.state import TableState, size_of
from quorumlog.errors import (
    InvalidArgument,
    NotFound,
    TableFull,
    Unavailable,
    UnknownGroup,
    UnsafeChange,
)
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol import table_limits
from quorumlog.protocol._pb import table_pb2 as pb
from quorumlog.protocol.group_keys import SharedId
from quorumlog.protocol.leader_epochs import Admission
from quorumlog.protocol.names import GROUP_TABLE, SHARED_GROUP, SHARED_GROUPS, can_have_table
from quorumlog.server.groups.control import rows_of, scopes_of, value_of, why_in_use
from quorumlog.server.metadata.quotas import Quotas
from quorumlog.server.metadata.state import MetadataState
from quorumlog.types import RaftGroupId

_log = get_logger(__name__)

MAX_ID_BYTES: Final = 2**15 - 1
"""As in Kafka's protocol."""
MAX_GROUP_BYTES: Final = 32 * 1024 * 1024
"""A group gets no further key at this size, so that it cannot take the room of all others."""
ROOM_FOR_NEW_GROUPS: Final = 0.75
"""No group is created while the table is fuller than this, so the present ones can still grow."""

_USUAL_VALUE_BYTES: Final = 256
_SCOPE_DIGITS: Final = 40
_KEYS_PER_BATCH: Final = 1000
_GROUPS_PER_PAGE: Final = 1000
_PAGE_BYTES: Final = 1024 * 1024
_SHOWN_CHARACTERS: Final = 300


def room_for_new_groups_bytes() -> int:
    return int(table_limits.MAX_TABLE_BYTES * ROOM_FOR_NEW_GROUPS)


def scope_of(group: str) -> str:
    """The beginning of all keys of a group. An id itself may be longer than a key."""
    return f"{hashlib.sha256(group.encode()).hexdigest()[:_SCOPE_DIGITS]}/"


def id_at(state: TableState, scope: str) -> SharedId | None:
    return keys.decode(SharedId, value_of(state, scope + keys.SHARED_ID))


class _Counts:
    """How many shared groups count for each subject of ``quotas``. A leader reads all groups once,
    and then notes its own changes. Otherwise each new group would have to read all others."""

    def __init__(self, replica: TableReplica, quotas: Quotas) -> None:
        self.by_subject: Counter[str] = Counter()
        self._quotas = quotas
        self._courier = replica.courier  # each leadership has its own
        for scope in scopes_of(replica.state):
            if (group := id_at(replica.state, scope)) is not None:
                self.add(group, 1)

    def add(self, group: SharedId, change: int) -> None:
        for subject in self._quotas.subjects_of_shared(group):
            self.by_subject[subject] += change

    def holds_for(self, replica: TableReplica, quotas: Quotas) -> bool:
        return replica.courier is self._courier and quotas is self._quotas


class SharedGroups:
    """The groups in one replica of the shared table. The calls raise NotLeader and Unavailable."""

    def __init__(self, server: TableServer, metadata: MetadataState) -> None:
        self.server = server
        self.replica = server.replica
        self._metadata = metadata
        self._counts: _Counts | None = None

    def group(self, group: str) -> "SharedGroup":
        """Return the part of the table for this id, whether or not the group exists."""
        return SharedGroup(self, group)

    def has_own_table(self, group: str) -> bool:
        return can_have_table(group) and self._metadata.has_topic(GROUP_TABLE + group)

    def name_at(self, scope: str) -> str | None:
        """The id of the group with this scope, or None if no such group lives here."""
        found = id_at(self.replica.state, scope)
        return None if found is None or self.has_own_table(found.group) else found.group

    def check_metadata(self) -> None:
        """Raise Unavailable if an earlier leader has relied on newer metadata than this one has."""
        if self._metadata.applied_index < self._needed_index():
            raise Unavailable("this node's metadata is not up to date yet")

    def _needed_index(self) -> int:
        state = self.replica.state
        row = state.rows.get(keys.METADATA_INDEX.encode())
        # A row from before a restore has an index of another cluster.
        if row is None or row.revision <= state.skipped.stop:
            return 0
        return keys.number_of(row.value) or 0

    def _rely_on_metadata(self) -> None:
        """Make later leaders wait until they know what this one knows now."""
        index = self._metadata.applied_index
        if index > self._needed_index():
            write_keys(self.replica, [(keys.METADATA_INDEX, b"%d" % index)])

    async def list(self, request: pb.ListSharedGroupsRequest) -> pb.ListSharedGroupsResponse:
        await self.replica.log.confirm()
        await self.replica.lead()
        response = pb.ListSharedGroupsResponse()
        size_bytes = 0
        for count, scope in enumerate(scopes_of(self.replica.state, request.cursor), 1):
            group = self.name_at(scope)
            if group is not None:
                response.groups.append(group)
                size_bytes += len(group.encode())
            if count >= _GROUPS_PER_PAGE or size_bytes >= _PAGE_BYTES:
                response.cursor = scope
                break
        await self.replica.committed()
        return response

    async def create(self, group: str, owner: str) -> None:
        """Create a group unless it exists. Also raises NotFound, QuotaExceeded and TableFull."""
        if (size_bytes := len(group.encode())) > MAX_ID_BYTES:
            raise InvalidArgument(
                f"a group id must have at most {MAX_ID_BYTES} bytes, not {size_bytes}"
            )
        part = self.group(group)
        await self.replica.lead()
        part.check_is_here()
        if not part.created_revision:
            limit_bytes = room_for_new_groups_bytes()
            if self.replica.state.size_bytes > limit_bytes:
                # Kafka's clients get only a code.
                _log.warning("shared_groups_full", table=SHARED_GROUPS, limit_bytes=limit_bytes)
                raise TableFull(SHARED_GROUPS, limit_bytes)
            new = SharedId(group, owner)
            metadata = self._metadata
            metadata.quotas.check_shared_group(new, self._count, metadata.topics, metadata.policy)
            self._rely_on_metadata()
            write_keys(self.replica, [(part.scope + keys.SHARED_ID, keys.encode(new))])
            if self._counts is not None:
                self._counts.add(new, 1)
        await self.replica.committed()

    def _count(self, subject: str) -> int:
        """The number of groups here that count for the subject of a quota."""
        quotas = self._metadata.quotas
        if self._counts is None or not self._counts.holds_for(self.replica, quotas):
            self._counts = _Counts(self.replica, quotas)
        return self._counts.by_subject[subject]

    async def delete(self, group: str) -> None:
        """Delete a group with its positions. Also raises NotFound and UnsafeChange."""
        part = self.group(group)
        await self.replica.log.confirm()
        await self.replica.lead()
        part.check_exists()
        use = why_in_use(self.replica.state, part.scope)
        if use is not None:
            raise UnsafeChange(f"group {part.shown!r} {use}")
        self.remove(part.scope)
        await self.replica.committed()

    def remove(self, scope: str, moved_to: bytes | None = None) -> None:
        """Append the deletion of all keys of a group.

        ``moved_to`` is the place of its copy. With that in a row, a restore keeps the deletion only
        together with the copy. The row is in the first batch: as a batch of its own, it could take
        the room that the deletion needs in an overloaded table, again in each attempt.

        A large group takes several batches, and a crash may keep only the first. So the positions
        go before their notes, and the keys that make the group exist and expire go last.
        """
        group = id_at(self.replica.state, scope)
        last = scope + keys.UNUSED, scope + keys.SHARED_ID
        found = [key for key, _ in rows_of(self.replica.state, scope)]
        found.sort(key=lambda key: (key in last, not key.startswith(scope + keys.POSITION)))
        writes: list[tuple[str, bytes | None]] = [(key, None) for key in found]
        if moved_to is not None:
            writes.insert(0, (keys.MOVED_OUT, moved_to))
        write_keys(self.replica, writes)
        if self._counts is not None and group is not None:
            self._counts.add(group, -1)

    async def move(self, group: str, request: pb.MoveSharedGroupRequest) -> pb.ListResponse:
        """Return a page of the keys of a group that has got its own table, or delete them when that
        table has them. The keys do not change in between, because this table refuses the group."""
        part = self.group(group)
        await self.replica.lead()
        self.check_metadata()
        if request.target >= self._metadata.next_group:
            raise Unavailable(f"this node does not know the table of group {part.shown!r} yet")
        # A late request must not delete a later group with this id.
        if self._metadata.group(RaftGroupId(request.target)) is None:
            raise NotFound(f"the table of group {part.shown!r} was deleted")
        self._rely_on_metadata()
        if not request.copied_end:
            return await self._keys_to_move(part.scope, request.after)
        if id_at(self.replica.state, part.scope) is not None:
            self.remove(part.scope, moved_to=b"%d/%d" % (request.target, request.copied_end))
        await self.replica.committed()
        return pb.ListResponse()

    async def _keys_to_move(self, scope: str, after: str) -> pb.ListResponse:
        page = await self.server.list(pb.ListRequest(prefix=scope, after=scope + after))
        last_restored_lease = self.server.first_token + self.replica.state.skipped.stop
        response = pb.ListResponse(has_more=page.has_more)
        for entry in page.entries:
            entry.key = entry.key.removeprefix(scope)
            is_former_member = 0 < entry.lease <= last_restored_lease
            if not is_former_member and entry.key not in (keys.SHARED_ID, keys.UNUSED):
                response.entries.append(entry)
        return response


class SharedGroup:
    """One group's part of the shared table, with the calls of a ``TableServer`` that groups need.

    A group that does not exist has no keys, and refuses writes. All calls raise NotFound if the
    group has a table of its own.
    """

    def __init__(self, groups: SharedGroups, group: str) -> None:
        self.scope = scope_of(group)
        self.shown = group[:_SHOWN_CHARACTERS]
        """The id in errors."""
        self._group = group
        self._groups = groups

    @property
    def created_revision(self) -> int:
        """Tells the group from an earlier one with its id. 0: it does not live here."""
        row = self._groups.replica.state.rows.get((self.scope + keys.SHARED_ID).encode())
        if row is None or self._groups.has_own_table(self._group):
            return 0
        return row.created_revision

    def check_is_here(self) -> None:
        self._groups.check_metadata()
        if self._groups.has_own_table(self._group):
            raise NotFound(f"group {self.shown!r} has moved to a table of its own: try again")

    def check_exists(self) -> None:
        self.check_is_here()
        if not self.created_revision:
            raise UnknownGroup(self.shown)

    async def get(self, request: pb.GetRequest) -> pb.GetResponse:
        scoped = pb.GetRequest(keys=[self.scope + key for key in request.keys])
        response = await self._groups.server.get(scoped)
        self._finish_read(response.entries)
        return response

    async def list(self, request: pb.ListRequest) -> pb.ListResponse:
        scoped = pb.ListRequest(
            prefix=self.scope + request.prefix,
            after=self.scope + request.after,
            limit=request.limit,
        )
        response = await self._groups.server.list(scoped)
        self._finish_read(response.entries)
        return response

    def _finish_read(self, entries: Iterable[pb.Entry]) -> None:
        # After the read, which may have found no keys because they have moved.
        self.check_is_here()
        for entry in entries:
            entry.key = entry.key.removeprefix(self.scope)

    async def write(
        self, requested: Sequence[pb.Command], admission: Admission | None = None
    ) -> Sequence[Outcome]:
        scoped = [self._scoped(command) for command in requested]
        await self._groups.replica.lead()
        # The server appends without a wait, so these checks still hold then.
        self.check_exists()
        self._check_room(scoped)
        return await self._groups.server.write(scoped, admission)

    def _scoped(self, command: pb.Command) -> pb.Command:
        """Return the command for the whole table. Leases and fencing tokens are refused, because
        they belong to that, and so to other groups too."""
        given = command.transaction
        plain = pb.Transaction(comparisons=given.comparisons)
        for change in given.changes:
            value = change.value if change.HasField("value") else None
            if change.key != keys.SHARED_ID:
                plain.changes.add(key=change.key, value=value)
        if not command.HasField("transaction") or plain != given:
            raise InvalidArgument(
                f"group {self.shown!r} is in a shared table, where a command can only compare, put "
                f"and delete keys other than {keys.SHARED_ID!r}"
            )
        for comparison in plain.comparisons:
            comparison.key = self.scope + comparison.key
        for change in plain.changes:
            change.key = self.scope + change.key
        return pb.Command(request_id=command.request_id, transaction=plain)

    def _check_room(self, commands: Sequence[pb.Command]) -> None:
        """Raise TableFull if a group at its limit would grow. A usual commit replaces values by
        others of about their size, and does not have to measure the group."""
        state = self._groups.replica.state
        changes = (change for command in commands for change in command.transaction.changes)
        if not any(_grows(state, change) for change in changes):
            return
        size_bytes = sum(
            size_of(key.encode(), row.value) for key, row in rows_of(state, self.scope)
        )
        if size_bytes > MAX_GROUP_BYTES:
            raise TableFull(SHARED_GROUP + self.shown, MAX_GROUP_BYTES)


def _grows(state: TableState, change: pb.Change) -> bool:
    if not change.HasField("value"):
        return False
    present = value_of(state, change.key)
    return present is None or len(change.value) > max(len(present), _USUAL_VALUE_BYTES)


def write_keys(replica: TableReplica, writes: Iterable[tuple[str, bytes | None]]) -> None:
    """Append small values, and delete the keys that have None, in this order and without a wait."""
    remaining = iter(writes)
    while some := list(islice(remaining, _KEYS_PER_BATCH)):
        changes = replica.new_changes()
        changes.begin()
        for key, value in some:
            changes.write(key.encode(), value)
        replica.append(changes)
