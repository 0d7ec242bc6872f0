"""Deletes the consumer groups that have not been used for ``expire_groups_after_s``.

Each node looks at the groups whose tables it leads, ten times within that time. It marks a group
without members by the key ``UNUSED``. The mark holds while no key of the group is newer: each join
and each commit writes one. A group whose mark is old enough is deleted, in the same step as the
last check. So a member has either joined before, and the group stays, or it begins a new group.

The time is that of the table's own clock (``tables/clock.py``), which continues across leaders and
restarts, and never runs ahead. So a wrong wall clock deletes nothing early.
"""

import asyncio
from collections.abc import Callable
from itertools import islice
from typing import Final, Protocol

from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.scheduler import Work, defer
from quorumlog._shared.tables import commands
from quorumlog._shared.tables.clock import deadline_ms
from quorumlog._shared.tables.replica import TableReplica
from quorumlog._shared.tables.server import TableServer
from quorumlog.errors import InvariantViolation, NotLeader, QuorumlogError
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.names import GROUP_TABLE, SHARED_GROUPS
from quorumlog.protocol.topic_id import ANY_TOPIC, TopicId
from quorumlog.server.groups.stores.shared import SharedGroups
from quorumlog.server.groups.stores.store import GroupRows, Write, append_writes
from quorumlog.server.metadata.state import MetadataState
from quorumlog.types import RaftGroupId

_log = get_logger(__name__)

_LOOKS: Final = 10
_LONGEST_INTERVAL_S: Final = 600.0
_FIRST_LOOK_S: Final = 1.0
"""Soon after the start, so that the node of a short program gets to it too."""
_GROUPS_PER_STEP: Final = 100
_LOGGED_CHARACTERS: Final = 300


class Tables(Protocol):
    """The tables on this node. ``NodeTables`` implements and explains these methods."""

    def names(self) -> dict[RaftGroupId, str]: ...

    def table(self, name: str, topic_id: TopicId) -> TableServer: ...

    async def served(self, name: str, topic_id: TopicId) -> TableServer: ...

    def shared(self, server: TableServer) -> SharedGroups: ...

    async def seal(self, name: str, topic_id: TopicId) -> None: ...


class GroupExpiry:
    """The task of one node, for one value of the setting."""

    def __init__(
        self,
        after_s: int,
        tables: Tables,
        metadata: MetadataState,
        audit: Callable[[str], None],
    ) -> None:
        """``audit`` gets the table of each deleted group."""
        self.after_s = after_s
        self._tables = tables
        self._metadata = metadata
        self._audit = audit

    async def run(self) -> None:
        await asyncio.sleep(_FIRST_LOOK_S)
        while True:
            for name in self._tables.names().values():
                try:
                    await self._look_at(name)
                except InvariantViolation:
                    raise
                except NotLeader:
                    continue
                except QuorumlogError as error:
                    _log.warning("group_expiry_delayed", table=name, error=str(error))
            await asyncio.sleep(min(self.after_s / _LOOKS, _LONGEST_INTERVAL_S))

    async def _look_at(self, name: str) -> None:
        if name == SHARED_GROUPS:
            await self._look_at_shared(self._tables.shared(self._tables.table(name, ANY_TOPIC)))
        elif name.startswith(GROUP_TABLE):
            await self._look_at_own(name)
            await defer(Work.MAINTENANCE)  # a node may have thousands

    async def _look_at_own(self, name: str) -> None:
        replica = (await self._tables.served(name, ANY_TOPIC)).replica
        await replica.lead()
        state = replica.state
        rows = GroupRows(state)
        if self._metadata.topic(name).config.protected or rows.why_in_use():
            return
        since_ms = _unused_since_ms(rows)
        # A member takes its lease before it writes a key. Outputs must reach their topics first.
        is_needed = state.leases or state.parts
        if since_ms is None:
            _mark(replica, [rows])
        elif self._is_over(replica, since_ms) and not is_needed:
            # Without parts, this appends the seal before it waits.
            await self._tables.seal(name, ANY_TOPIC)
            self._report(name, name.removeprefix(GROUP_TABLE))
        else:
            _store_time(replica)

    async def _look_at_shared(self, shared: SharedGroups) -> None:
        replica = shared.replica
        after = ""
        while True:
            await replica.lead()
            shared.check_metadata()
            stores = list(islice(shared.groups(after), _GROUPS_PER_STEP))
            if not stores:
                break
            unmarked = []
            deleted = []
            for store in stores:
                rows = store.rows
                if rows.why_in_use():
                    continue
                since_ms = _unused_since_ms(rows)
                if since_ms is None:
                    unmarked.append(rows)
                elif self._is_over(replica, since_ms):
                    shared.remove(store)
                    deleted.append(store)
            _mark(replica, unmarked)
            await replica.committed()
            for store in deleted:
                self._report(store.table, store.group)
            after = stores[-1].scope
            await defer(Work.MAINTENANCE)
        if after:
            _store_time(replica)

    def _is_over(self, replica: TableReplica, since_ms: int) -> bool:
        return replica.now_ms() >= deadline_ms(since_ms, self.after_s * 1000)

    def _report(self, table: str, group: str) -> None:
        _log.info("group_expired", group=group[:_LOGGED_CHARACTERS], unused_s=self.after_s)
        self._audit(table)


def _unused_since_ms(rows: GroupRows) -> int | None:
    """The time of the group's mark, or None if it has none that holds."""
    mark = rows.get(keys.UNUSED)
    if mark is None or any(row.revision > mark.revision for _, row in rows.under("")):
        return None
    return keys.number_of(mark.value)


def _mark(replica: TableReplica, groups: list[GroupRows]) -> None:
    """One batch marks all of them."""
    now = b"%d" % replica.now_ms()
    append_writes(replica, [Write(rows.scope + keys.UNUSED, now) for rows in groups])


def _store_time(replica: TableReplica) -> None:
    """Let the table's clock lose at most one interval when its machines restart."""
    changes = replica.new_changes()
    commands.write_time(changes)
    replica.append(changes)
