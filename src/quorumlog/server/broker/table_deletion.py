"""Deletes a table only if nothing depends on it any more.

The metadata deletes topics, but only the leader of a table knows its state. So that leader first
*seals* the table: it checks the state and, in the same step, appends a command after which no
leader appends rows. A committed seal cannot be undone. Every replica that sees it asks the metadata
for the deletion, so a node that fails in between leaves no sealed table behind.
``broker/tables.py`` calls :func:`seal` at the leader, and :func:`delete_sealed` at each replica.

A transaction of a table can also write to other topics. These writes are its parts. They are
committed in the table first, and the leader's courier then delivers them to their targets.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from quorumlog._base.quoting import command_line
from quorumlog._shared.tables.replica import TableReplica
from quorumlog.errors import InvariantViolation, NotFound, QuorumlogError, UnsafeChange
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.names import (
    GROUP_TABLE,
    KAFKA_TRANSACTIONS,
    OUTBOX_TABLE,
    QUEUE_TABLE,
    SHARED_GROUPS,
)
from quorumlog.protocol.transaction_keys import ENDING, OPEN
from quorumlog.server.groups.control import rows_of
from quorumlog.server.groups.stores.store import GroupRows, scopes_of
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.server.partition.table_log import PartitionTableLog
from quorumlog.types import RaftGroupId

Propose = Callable[[metadata_pb2.Command], Awaitable[object]]

_PARTS_WAIT_S: Final = 1.0
_POLL_S: Final = 0.01
_RETRY_S: Final = 1.0
_MAX_NAMED_TARGETS: Final = 3


async def seal(name: str, replica: TableReplica, log: PartitionTableLog) -> None:
    """Return when the seal of the table is committed.

    Raises:
        UnsafeChange: the deletion would do harm. Nothing was changed.
        NotLeader, Unavailable, OutcomeUnknown
    """
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + _PARTS_WAIT_S
    await replica.lead()
    if log.is_sealed:
        return
    # Most parts are delivered within milliseconds.
    while _has_pending_parts(replica) and loop.time() < deadline_s:
        await asyncio.sleep(_POLL_S)
        await replica.lead()
    # No await between this check and the append of the seal, so no write can come in between.
    obstacle = _obstacle(name, replica)
    if obstacle is not None:
        raise refusal(name, obstacle)
    await log.seal()


def refusal(name: str, obstacle: str) -> UnsafeChange:
    """The error for a table that cannot be deleted. ``obstacle`` continues a sentence about it."""
    command = command_line("quorumlog topic delete {} --force", name)
    return UnsafeChange(f"table {name!r} {obstacle}. To delete it nevertheless, use `{command}`")


def _has_pending_parts(replica: TableReplica) -> bool:
    """Whether committed transactions have writes to other topics that have not arrived there."""
    return len(replica.state.parts) > len(replica.courier.delivered)


def _obstacle(name: str, replica: TableReplica) -> str | None:
    """Why the table must not be deleted now, or None."""
    state = replica.state
    if _has_pending_parts(replica):
        oldest = state.parts[min(state.parts.keys() - replica.courier.delivered)]
        targets = [f"{part.topic}/{part.partition}" for part in oldest.parts]
        more = " and others" if len(targets) > _MAX_NAMED_TARGETS else ""
        named = ", ".join(targets[:_MAX_NAMED_TARGETS]) + more
        return (
            f"has committed transactions that may not have reached {named}, and their parts would "
            "be lost: stop its writers, check that the targets have leaders, and try again"
        )
    if state.queues:  # the holders and waiters of each lock
        return (
            f"has the lock {min(state.queues)!r}, and a second process could get it while it is "
            "held: stop its holder first"
        )
    if name.startswith((GROUP_TABLE, QUEUE_TABLE)):
        if (use := GroupRows(state).why_in_use()) is not None:
            return f"belongs to a group that {use}"
        if any(rows_of(state, keys.DEAD, 1)):
            return "has dead letters that have not reached their topic: check that it exists"
    if name == SHARED_GROUPS and any(scopes_of(state)):
        return (
            "has the committed offsets of many groups: delete single ones with `quorumlog group "
            "delete`"
        )
    if name == KAFKA_TRANSACTIONS and any(any(rows_of(state, key, 1)) for key in (OPEN, ENDING)):
        return (
            "has unfinished Kafka transactions, which could be committed only in part: stop their "
            "producers, and try again when they have ended"
        )
    if name.startswith(OUTBOX_TABLE) and any(rows_of(state, "", 1)):
        return "keeps an outbox from appending its last rows again: drop the outbox first"
    return None


async def delete_sealed(name: str, group: RaftGroupId, propose: Propose) -> None:
    """Propose the deletion of a table until it is gone. ``group`` is its Raft group, which protects
    a later table with the same name."""
    command = metadata_pb2.DeleteTopic(name=name, first_group=group)
    while True:
        try:
            await propose(metadata_pb2.Command(delete_topic=command))
        except NotFound:
            return
        except InvariantViolation:
            raise
        except QuorumlogError:
            await asyncio.sleep(_RETRY_S)
        else:
            return
