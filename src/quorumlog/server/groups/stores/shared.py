"""Stores many Kafka consumer groups in one table, so that a group needs no Raft group of its own.

A group has the same keys here as it would in its own table, behind its scope::

    SCOPE/id               the group id and its owner. The group exists while it has this key
    SCOPE/position/...     its committed offsets, and so on (``protocol/group_keys.py``)
    metadata-index         of the whole table, see below

:class:`SharedGroups` creates, lists, deletes and moves groups. :class:`SharedGroup` is the
store of one, and looks like a table to clients.

A group can get its own table later, and then moves there (:mod:`.moving`). It must never be served
in both places, so **this table refuses a group as soon as the group's own table exists.** The
leader sees that in its copy of the cluster metadata. A new leader's copy may lag, and not show the
table yet. So each creation and each move stores the leader's metadata index as a fence, and a later
leader serves no group until it has applied the metadata up to there.
"""

import hashlib
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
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
from quorumlog.server.groups.control import rows_of, value_of
from quorumlog.server.groups.stores.store import (
    GroupRows,
    GroupStore,
    Write,
    append_writes,
    scopes_of,
)
from quorumlog.server.metadata.quotas import Quotas
from quorumlog.server.metadata.state import MetadataState
from quorumlog.types import RaftGroupId

_log = get_logger(__name__)

MAX_ID_BYTES: Final = 2**15 - 1
"""As in Kafka's protocol."""
MAX_GROUP_BYTES: Final = 32 * 1024 * 1024
"""A group cannot grow beyond this size, so that one group does not fill the table."""
ROOM_FOR_NEW_GROUPS: Final = 0.75
"""No group is created once this share of the table is used, so existing groups can still grow."""

_USUAL_VALUE_BYTES: Final = 256
"""Replacing a value by one of up to this size does not count as growth."""
_SCOPE_DIGITS: Final = 40
_GROUPS_PER_PAGE: Final = 1000
_PAGE_BYTES: Final = 1024 * 1024
_SHOWN_CHARACTERS: Final = 300


def room_for_new_groups_bytes() -> int:
    return int(table_limits.MAX_TABLE_BYTES * ROOM_FOR_NEW_GROUPS)


def scope_of(group: str) -> str:
    """The prefix of all keys of a group. It is a hash, because an id may be longer than a key."""
    return f"{hashlib.sha256(group.encode()).hexdigest()[:_SCOPE_DIGITS]}/"


def id_at(state: TableState, scope: str) -> SharedId | None:
    """The id and the owner of the group with this scope, also if it is moving out."""
    return keys.decode(SharedId, value_of(state, scope + keys.SHARED_ID))


class _QuotaCounts:
    """A cache of the number of shared groups for each subject of a quota.

    A leader counts all groups once, and then adds its own changes. Otherwise each creation would
    scan the table.
    """

    def __init__(self, replica: TableReplica, quotas: Quotas) -> None:
        self.by_subject: Counter[str] = Counter()
        self._quotas = quotas
        self._courier = replica.courier  # a new object in each term, so it identifies the term
        for scope in scopes_of(replica.state):
            if (group := id_at(replica.state, scope)) is not None:
                self.add(group, 1)

    def add(self, group: SharedId, change: int) -> None:
        for subject in self._quotas.subjects_of_shared(group):
            self.by_subject[subject] += change

    def is_valid_for(self, replica: TableReplica, quotas: Quotas) -> bool:
        """Whether neither the leader nor the quotas have changed since the count."""
        return replica.courier is self._courier and quotas is self._quotas


class SharedGroups:
    """The groups in one replica of the shared table. The calls raise NotLeader and Unavailable."""

    def __init__(self, server: TableServer, metadata: MetadataState) -> None:
        self.server = server
        self.replica = server.replica
        self._metadata = metadata
        self._counts: _QuotaCounts | None = None

    def group(self, group: str) -> "SharedGroup":
        """Return the store of one group, whether or not the group exists."""
        return SharedGroup(self, group, scope_of(group))

    def groups(self, after: str = "") -> Iterator["SharedGroup"]:
        """The groups that live here, beginning behind the scope ``after``."""
        for scope in scopes_of(self.replica.state, after):
            if (group := self.name_at(scope)) is not None:
                yield SharedGroup(self, group, scope)

    def has_own_table(self, group: str) -> bool:
        return can_have_table(group) and self._metadata.has_topic(GROUP_TABLE + group)

    def name_at(self, scope: str) -> str | None:
        """The id of the group with this scope, or None if no such group lives here."""
        found = id_at(self.replica.state, scope)
        return None if found is None or self.has_own_table(found.group) else found.group

    def check_metadata(self) -> None:
        """Raise Unavailable if this node has not applied the metadata up to the fence."""
        if self._metadata.applied_index < self._fence_index():
            raise Unavailable("this node's metadata is not up to date yet")

    def _fence_index(self) -> int:
        """The highest metadata index that a leader has stored, or 0."""
        state = self.replica.state
        row = state.rows.get(keys.METADATA_INDEX.encode())
        restore_revision = state.skipped.stop
        # A row from before a restore has an index of another cluster.
        if row is None or row.revision <= restore_revision:
            return 0
        return keys.number_of(row.value) or 0

    def _raise_fence(self) -> None:
        """Make later leaders wait until their metadata is as new as this node's."""
        index = self._metadata.applied_index
        if index > self._fence_index():
            append_writes(self.replica, [Write(keys.METADATA_INDEX, b"%d" % index)])

    async def list(self, request: pb.ListSharedGroupsRequest) -> pb.ListSharedGroupsResponse:
        """Return a page of group ids. Its cursor is empty after the last page."""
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
        size_bytes = len(group.encode())
        if size_bytes > MAX_ID_BYTES:
            raise InvalidArgument(
                f"a group id must have at most {MAX_ID_BYTES} bytes, not {size_bytes}"
            )
        store = self.group(group)
        await self.replica.lead()
        store.check_is_here()
        if not store.incarnation:
            new = SharedId(group, owner)
            self._check_limits(new)
            self._raise_fence()
            store.append([Write(keys.SHARED_ID, keys.encode(new))])
            if self._counts is not None:
                self._counts.add(new, 1)
        await self.replica.committed()

    def _check_limits(self, new: SharedId) -> None:
        """Raise TableFull or QuotaExceeded unless there is room for one more group."""
        limit_bytes = room_for_new_groups_bytes()
        if self.replica.state.size_bytes > limit_bytes:
            # Logged, because a Kafka client gets only an error code.
            _log.warning("shared_groups_full", table=SHARED_GROUPS, limit_bytes=limit_bytes)
            raise TableFull(SHARED_GROUPS, limit_bytes)
        metadata = self._metadata
        metadata.quotas.check_shared_group(new, self._count, metadata.topics, metadata.policy)

    def _count(self, subject: str) -> int:
        """The number of groups here that count for the subject of a quota."""
        quotas = self._metadata.quotas
        if self._counts is None or not self._counts.is_valid_for(self.replica, quotas):
            self._counts = _QuotaCounts(self.replica, quotas)
        return self._counts.by_subject[subject]

    async def delete(self, group: str) -> None:
        """Delete a group with its committed offsets. Also raises NotFound and UnsafeChange."""
        store = self.group(group)
        await self.replica.log.confirm()
        await self.replica.lead()
        store.check_exists()
        use = store.rows.why_in_use()
        if use is not None:
            raise UnsafeChange(f"group {store.shown!r} {use}")
        self.remove(store)
        await self.replica.committed()

    def remove(self, store: GroupStore, moved_to: bytes | None = None) -> None:
        """Append the deletion of all keys of a group, without waiting for the commit.

        Args:
            moved_to: after a move, ``RAFT_GROUP/END_OFFSET`` of the copy in the group's own table.
                It is stored, so that a restore keeps the deletion only if it also has the copy.
        """
        group = id_at(self.replica.state, store.scope)
        writes: list[Write] = []
        if moved_to is not None:
            # In the same batch as the first deletions. In an overloaded table, a batch of its own
            # could take the room that they need, again in each attempt.
            writes.append(Write(keys.MOVED_OUT, moved_to))
        writes += [Write(store.scope + key, None) for key in _keys_in_deletion_order(store.rows)]
        append_writes(self.replica, writes)
        if self._counts is not None and group is not None:
            self._counts.add(group, -1)

    async def move(self, group: str, request: pb.MoveSharedGroupRequest) -> pb.ListResponse:
        """Serve a request of the group's own table, which is taking the group over.

        That table first reads the keys, page by page. When it has committed them, it sends
        ``copied_end``, and they are deleted here. They do not change in between, because this table
        refuses the group.
        """
        store = self.group(group)
        await self.replica.lead()
        self.check_metadata()
        if request.target >= self._metadata.next_group:
            raise Unavailable(f"this node does not know the table of group {store.shown!r} yet")
        # A late request must not delete a later group with this id.
        if self._metadata.group(RaftGroupId(request.target)) is None:
            raise NotFound(f"the table of group {store.shown!r} was deleted")
        self._raise_fence()
        if not request.copied_end:
            return await self._keys_to_move(store.scope, request.after)
        if id_at(self.replica.state, store.scope) is not None:
            self.remove(store, moved_to=b"%d/%d" % (request.target, request.copied_end))
        await self.replica.committed()
        return pb.ListResponse()

    async def _keys_to_move(self, scope: str, after: str) -> pb.ListResponse:
        """A page of a group's keys without their scope. It omits the keys that only this table
        needs, and the members from before a restore."""
        page = await self.server.list(pb.ListRequest(prefix=scope, after=scope + after))
        last_restored_lease = self.server.first_token + self.replica.state.skipped.stop
        response = pb.ListResponse(has_more=page.has_more)
        for entry in page.entries:
            entry.key = entry.key.removeprefix(scope)
            is_former_member = 0 < entry.lease <= last_restored_lease
            if not is_former_member and entry.key not in (keys.SHARED_ID, keys.UNUSED):
                response.entries.append(entry)
        return response


class SharedGroup(GroupStore):
    """The store of a group in the shared table. It also serves the calls of clients for the group.

    A group that does not exist has no keys, and refuses commands. All calls raise NotFound if the
    group has a table of its own.
    """

    def __init__(self, groups: SharedGroups, group: str, scope: str) -> None:
        super().__init__(groups.server, group, SHARED_GROUP + group, scope)
        self._groups = groups

    @property
    def shown(self) -> str:
        """The group id, shortened for error messages."""
        return self.group[:_SHOWN_CHARACTERS]

    @property
    def incarnation(self) -> int:
        """The revision at which the group was created."""
        row = self.rows.get(keys.SHARED_ID)
        if row is None or self._groups.has_own_table(self.group):
            return 0
        return row.created_revision

    def check_is_here(self) -> None:
        self._groups.check_metadata()
        if self._groups.has_own_table(self.group):
            raise NotFound(f"group {self.shown!r} has moved to a table of its own: try again")

    def check_exists(self) -> None:
        self.check_is_here()
        if not self.incarnation:
            raise UnknownGroup(self.shown)

    async def get(self, request: pb.GetRequest) -> pb.GetResponse:
        scoped = pb.GetRequest(keys=[self.scope + key for key in request.keys])
        response = await self.server.get(scoped)
        self._finish_read(response.entries)
        return response

    async def list(self, request: pb.ListRequest) -> pb.ListResponse:
        scoped = pb.ListRequest(
            prefix=self.scope + request.prefix,
            after=self.scope + request.after,
            limit=request.limit,
        )
        response = await self.server.list(scoped)
        self._finish_read(response.entries)
        return response

    def _finish_read(self, entries: Iterable[pb.Entry]) -> None:
        """Strip the scope from the keys that were read."""
        # Checked after the read, which may have found no keys because they have just moved.
        self.check_is_here()
        for entry in entries:
            entry.key = entry.key.removeprefix(self.scope)

    async def write(
        self, requested: Sequence[pb.Command], admission: Admission | None = None
    ) -> Sequence[Outcome]:
        scoped = [self._scoped(command) for command in requested]
        await self.replica.lead()
        # The server appends before its first suspension, so these checks still hold then.
        self.check_exists()
        self._check_room(scoped)
        return await self.server.write(scoped, admission)

    def _scoped(self, command: pb.Command) -> pb.Command:
        """Return ``command`` with the scope before each key.

        Raises InvalidArgument for leases and fencing tokens, which belong to the whole table and so
        would reach other groups.
        """
        given = command.transaction
        # Copy only what is allowed. If the copy differs, the command had something else.
        allowed = pb.Transaction(comparisons=given.comparisons)
        for change in given.changes:
            value = change.value if change.HasField("value") else None
            if change.key != keys.SHARED_ID:
                allowed.changes.add(key=change.key, value=value)
        if not command.HasField("transaction") or allowed != given:
            raise InvalidArgument(
                f"group {self.shown!r} is in a shared table, where a command can only compare, put "
                f"and delete keys other than {keys.SHARED_ID!r}"
            )
        for comparison in allowed.comparisons:
            comparison.key = self.scope + comparison.key
        for change in allowed.changes:
            change.key = self.scope + change.key
        return pb.Command(request_id=command.request_id, transaction=allowed)

    def _check_room(self, commands: Sequence[pb.Command]) -> None:
        """Raise TableFull if a group at its limit would grow. A usual offset commit only replaces
        small values, and skips the scan that measures the group."""
        state = self.replica.state
        changes = (change for command in commands for change in command.transaction.changes)
        if not any(_grows(state, change) for change in changes):
            return
        size_bytes = sum(
            size_of(key.encode(), row.value) for key, row in rows_of(state, self.scope)
        )
        if size_bytes > MAX_GROUP_BYTES:
            raise TableFull(SHARED_GROUP + self.shown, MAX_GROUP_BYTES)


def _keys_in_deletion_order(rows: GroupRows) -> list[str]:
    """All keys of a group, ordered so that a crash can interrupt their deletion after any batch.

    The committed offsets go first, before the keys that describe them. The keys by which the group
    exists and expires go last, so that a half-deleted group is still found.
    """
    offsets, others, last = [], [], []
    for key, _ in rows.under(""):
        if key.startswith(keys.POSITION):
            offsets.append(key)
        elif key in (keys.UNUSED, keys.SHARED_ID):
            last.append(key)
        else:
            others.append(key)
    return offsets + others + last


def _grows(state: TableState, change: pb.Change) -> bool:
    if not change.HasField("value"):
        return False
    present = value_of(state, change.key)
    return present is None or len(change.value) > max(len(present), _USUAL_VALUE_BYTES)
