"""The store of a consumer group or queue: its keys at one replica of the table that has them.

A table has the keys of one group, or it is the *shared table* (:mod:`.shared`). There, the keys of
each group begin with a prefix, its *scope*. The classes here add and strip the scope, so the code
above them sees the keys of ``protocol/group_keys.py`` in both cases.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from quorumlog._shared.tables.changes import Changes
from quorumlog._shared.tables.clock import deadline_ms
from quorumlog._shared.tables.replica import TableReplica
from quorumlog._shared.tables.rows import Row
from quorumlog._shared.tables.server import Outcome, TableServer
from quorumlog._shared.tables.state import TableState
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol._pb import table_pb2 as pb
from quorumlog.protocol.leader_epochs import Admission
from quorumlog.protocol.table_limits import MAX_TTL_MS
from quorumlog.server.groups.control import rows_in_pages, rows_of

_BATCH_BYTES: Final = 512 * 1024
"""A batch gets no further write at this size."""


class Write(NamedTuple):
    """One change of a key. None as ``value`` deletes the key. ``ttl_ms`` of 0 never expires."""

    key: str
    value: bytes | None
    lease: int = 0
    ttl_ms: int = 0


class GroupRows:
    """The rows of one group in the state of a table, by their keys without the scope. It does no
    I/O, so a restore uses it too."""

    __slots__ = ("scope", "state")

    def __init__(self, state: TableState, scope: str = "") -> None:
        self.state = state
        self.scope = scope

    def stored_key(self, key: str) -> bytes:
        """The key under which the table has ``key`` of this group."""
        return (self.scope + key).encode()

    def get(self, key: str) -> Row | None:
        return self.state.rows.get((self.scope + key).encode())

    def value(self, key: str) -> bytes | None:
        row = self.get(key)
        return None if row is None else row.value

    def under(self, prefix: str) -> Iterator[tuple[str, Row]]:
        """The keys that begin with ``prefix``, sorted, with their rows."""
        start = len(self.scope)
        return ((key[start:], row) for key, row in rows_of(self.state, self.scope + prefix))

    def in_pages(self, prefix: str) -> Iterator[tuple[str, Row]]:
        """As :meth:`under`, but the state may change between two rows."""
        start = len(self.scope)
        return ((key[start:], row) for key, row in rows_in_pages(self.state, self.scope + prefix))

    def has_under(self, prefix: str) -> bool:
        return bool(self.state.keys.page(self.stored_key(prefix), b"", 1))

    def count_under(self, prefix: str) -> int:
        return self.state.keys.count_with(self.stored_key(prefix))

    def folders_under(self, prefix: str) -> Iterator[str]:
        """The names between ``prefix`` and the next slash of the keys, sorted, each once."""
        return _folders(self.state, self.scope + prefix)

    def has_live_lease(self, row: Row) -> bool:
        """Whether ``row`` has a lease that was granted after the last restore. The members with
        earlier leases belong to the cluster that was backed up, and cannot commit in this one."""
        return row.lease > self.state.skipped.stop

    def has_all_positions(self, source: keys.Source) -> bool:
        """Whether the partitions without a position in the topic of ``source`` were added later,
        and begin at offset 0. ``client/groups/missing_positions.py`` has the rule."""
        topic = f"{source.topic}/{source.number}/"
        if self.get(f"{keys.POSITION}{topic}0") is None:
            return False
        if self.has_under(keys.KAFKA_COMMIT + topic):
            return False
        positions = self.in_pages(keys.POSITION + topic)
        return any(row.revision > row.created_revision for _, row in positions)

    def why_in_use(self) -> str | None:
        """Why the group must not be deleted now, as the end of a sentence about it, or None."""
        if self.has_under(keys.MEMBER):
            return "has members: stop them first"
        if self.has_under(keys.KAFKA_PENDING):
            return "has offsets of an open transaction: try again when that has ended"
        return None


class GroupStore:
    """One group at one replica. ``NodeTables.group_store`` returns it.

    As it stands, this class serves a group that has its table to itself. ``SharedGroup`` adds the
    checks that a group needs in the shared table.

    Attributes:
        group: the id of the group.
        table: the name under which calls reach its keys.
    """

    def __init__(self, server: TableServer, group: str, table: str, scope: str = "") -> None:
        self.server = server
        self.replica = server.replica
        self.group = group
        self.table = table
        self.scope = scope

    @property
    def rows(self) -> GroupRows:
        """Do not keep these across an ``await``: a replica that falls behind gets a new state."""
        return GroupRows(self.replica.state, self.scope)

    @property
    def incarnation(self) -> int:
        """A number that differs from that of each earlier group with this id in this table, or 0 if
        the group is not here. A table of one group ends with that group."""
        return 1

    def check_is_here(self) -> None:
        """Raise NotFound if the group has left this table, and Unavailable if that is not known. A
        group never leaves a table of its own."""

    def append(self, writes: Iterable[Write], *, is_atomic: bool = False) -> None:
        """See :func:`append_writes`."""
        append_writes(self.replica, writes, self.scope, is_atomic=is_atomic)

    async def write(
        self, requested: Sequence[pb.Command], admission: Admission | None = None
    ) -> Sequence[Outcome]:
        """Carry out commands on the keys of the group, as ``TableServer.write`` does."""
        return await self.server.write(requested, admission)


def append_writes(
    replica: TableReplica, writes: Iterable[Write], scope: str = "", *, is_atomic: bool = False
) -> None:
    """Append ``writes`` in their order, without waiting for the commit. Unless ``is_atomic``, many
    writes take several batches, and a crash can lose the later ones."""
    changes = _begin(replica)
    for key, value, lease, ttl_ms in writes:
        stored_key = (scope + key).encode()
        if value is None and stored_key not in replica.state.rows:
            continue
        if changes.size_bytes >= _BATCH_BYTES and not is_atomic:
            replica.append(changes)
            changes = _begin(replica)
        if value is None:
            changes.write(stored_key, None)
        else:
            expires_at_ms = ttl_ms and deadline_ms(changes.now_ms, min(ttl_ms, MAX_TTL_MS))
            changes.write(stored_key, value, lease=lease, expires_at_ms=expires_at_ms)
    replica.append(changes)


def _begin(replica: TableReplica) -> Changes:
    changes = replica.new_changes()
    changes.begin()
    return changes


def scopes_of(state: TableState, after: str = "") -> Iterator[str]:
    """The scopes of the groups in the shared table, sorted, beginning behind the scope ``after``.
    ``state`` may change between two of them."""
    return (f"{name}/" for name in _folders(state, "", after))


def _folders(state: TableState, prefix: str, after: str = "") -> Iterator[str]:
    """``after`` is a name with its slash, or empty."""
    stored_prefix = prefix.encode()
    while (key := state.keys.first_from(_end_of(prefix, after))) is not None:
        if not key.startswith(stored_prefix):
            return
        name, slash, _ = key.removeprefix(stored_prefix).decode().partition("/")
        after = name + slash
        if slash:
            yield name


def _end_of(prefix: str, head: str) -> bytes:
    """The first key that is greater than all in the folder ``head``, or than the key ``head``."""
    # No key of a program has the byte 0xFF.
    return (prefix + head).encode() + (b"\xff" if head.endswith("/") else b"\0")
