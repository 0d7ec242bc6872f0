"""Moves a consumer group from the shared table to a table of its own.

Whichever program creates the table of a group, such as a native member of any release, begins the
move by that. The table then serves no call until its leader has taken these steps:

1. Ask the shared table for the keys of the group. That table no longer changes them.
2. Append them, and then ``MOVED_IN`` with the value "copied".
3. When this is committed, let the shared table delete its keys.
4. Append ``MOVED_IN`` with the value "done".

Each step can be repeated, so the next leader continues after a crash. Step 3 comes before the first
call, because the old keys would come back if the new table were deleted first. Kafka's members move
too, so for them the move is a change of the coordinator, which needs no rebalance.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import groupby
from operator import attrgetter
from typing import Final

from quorumlog._base.runtime.logger import get_logger
from quorumlog.errors import InvariantViolation, QuorumlogError, Unavailable
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol._pb import table_pb2 as pb
from quorumlog.protocol.names import SHARED_GROUP, SHARED_GROUPS
from quorumlog.server.groups.stores.store import GroupStore, Write
from quorumlog.server.metadata.state import MetadataState
from quorumlog.types import RaftGroupId

_log = get_logger(__name__)

AskSharedTable = Callable[[pb.MoveSharedGroupRequest], Awaitable[pb.ListResponse]]

_COPIED: Final = b"copied"
_DONE: Final = b"done"
_LEASE_MS: Final = 60_000
"""The new coordinator has this time to begin the renewals for the members."""
_BATCH_BYTES: Final = 512 * 1024
_WAIT_S: Final = 4.0
"""How long a call waits for the move."""
_RETRY_S: Final = 1.0


def may_have_been_shared(metadata: MetadataState, raft_group: RaftGroupId) -> bool:
    """Whether the shared table is older than the table in ``raft_group``. A newer one has always
    refused the group of that table."""
    if not metadata.has_topic(SHARED_GROUPS):
        return False
    shared = metadata.topic(SHARED_GROUPS)
    return shared.config.table and shared.partitions[0].group < raft_group


class Arrival:
    """The move of one group, at one replica of its new table."""

    def __init__(
        self,
        store: GroupStore,
        raft_group: RaftGroupId,
        metadata: MetadataState,
        ask: AskSharedTable,
    ) -> None:
        self._store = store
        self._group = store.group
        self._raft_group = raft_group
        self._replica = store.replica
        self._metadata = metadata
        self._ask = ask
        self._moving = asyncio.Lock()

    @property
    def is_complete(self) -> bool:
        state = self._replica.state
        row = state.rows.get(keys.MOVED_IN.encode())
        # A restore may have brought back the keys in the shared table, so step 3 is due again.
        if row is not None and row.value == _DONE and row.revision > state.skipped.stop:
            return True
        return not may_have_been_shared(self._metadata, self._raft_group)

    async def run(self) -> None:
        """Complete the move, also if no call needs the table. Ends when some leader has."""
        while not self.is_complete:
            try:
                await self._move()
            except InvariantViolation:
                raise
            except QuorumlogError:
                await asyncio.sleep(_RETRY_S)

    async def complete(self) -> None:
        """Return when the table may serve calls. Raises NotLeader and Unavailable."""
        if self.is_complete:
            return
        await self._replica.lead()
        cause = "it does not respond"
        with suppress(TimeoutError):
            try:
                async with asyncio.timeout(_WAIT_S):
                    return await self._move()
            except InvariantViolation:
                raise
            except QuorumlogError as error:
                # Not the error itself, which the caller would take for the outcome of its call.
                cause = str(error)
        raise Unavailable(f"group {self._group!r} waits for table {SHARED_GROUPS!r}: {cause}")

    async def _move(self) -> None:
        replica = self._replica
        async with self._moving:
            await replica.lead()
            if self.is_complete:
                return
            term = replica.term
            if self._store.rows.get(keys.MOVED_IN) is None:
                await self._copy(await self._shared_entries(), term)
            await replica.committed()
            await self._lead_in(term)
            await self._ask(self._request(copied_end=replica.state.end))
            await self._lead_in(term)
            self._store.append([Write(keys.MOVED_IN, _DONE)])

    async def _lead_in(self, term: int) -> None:
        """As ``TableReplica.lead``, but only in ``term``. Another leader may have completed the
        move, and the group may have newer positions by now."""
        await self._replica.lead()
        if self._replica.term != term:
            raise self._replica.log.not_leader()

    def _request(self, after: str = "", copied_end: int = 0) -> pb.MoveSharedGroupRequest:
        return pb.MoveSharedGroupRequest(
            table=SHARED_GROUP + self._group,
            target=self._raft_group,
            after=after,
            copied_end=copied_end,
        )

    async def _shared_entries(self) -> list[pb.Entry]:
        page = await self._ask(self._request())
        entries = list(page.entries)
        while page.has_more:
            page = await self._ask(self._request(after=entries[-1].key))
            entries += page.entries
        return entries

    async def _copy(self, entries: list[pb.Entry], term: int) -> None:
        """Append ``entries`` in the order of their revisions. Those with equal revisions get equal
        ones again, because a note applies only to the position that it was written with."""
        replica = self._replica
        lease = await self._grant() if any(entry.lease for entry in entries) else 0
        by_revision = attrgetter("revision")
        await self._lead_in(term)
        changes = replica.new_changes()
        for _, written_together in groupby(sorted(entries, key=by_revision), by_revision):
            if changes.size_bytes >= _BATCH_BYTES:
                replica.append(changes)
                await replica.committed()
                await self._lead_in(term)
                changes = replica.new_changes()
            changes.begin()
            for entry in written_together:
                changes.write(entry.key.encode(), entry.value, lease=lease if entry.lease else 0)
        changes.begin()
        changes.write(keys.MOVED_IN.encode(), _COPIED)
        replica.append(changes)
        if entries:
            _log.info("group_moved", group=self._group, keys=len(entries))

    async def _grant(self) -> int:
        """Return the number of a new lease, for the keys of Kafka's members."""
        [outcome] = await self._store.write([pb.Command(grant=pb.Grant(ttl_ms=_LEASE_MS))])
        if isinstance(outcome, QuorumlogError):
            raise outcome
        return outcome.lease - self._store.server.first_token
