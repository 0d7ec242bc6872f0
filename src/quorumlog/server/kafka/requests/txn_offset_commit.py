"""TxnOffsetCommit: stores offsets that become a group's positions when a transaction commits.

It goes to the coordinator of the group, which first asks the coordinator of transactions whether
the group belongs to the producer's open transaction. From version 5 on, that question adds it. The
offsets are *pending* until the end arrives (``transactions/pending_offsets.py``).

From version 3 on, the request can name the member that has read the records, and is refused unless
that is in the group's present generation (KIP-447). As in Kafka, a request without a member is
taken even while the group has members, but not while they are native ones.
"""

from collections.abc import Collection, Mapping
from typing import Final

from quorumlog._shared.permissions.rules import WRITE
from quorumlog.client.groups.joining import position_key
from quorumlog.errors import QuorumlogError
from quorumlog.protocol.advice import LOST_COMMITS
from quorumlog.protocol.group_keys import Source
from quorumlog.protocol.names import topic_of_table
from quorumlog.protocol.transaction_keys import Producer
from quorumlog.server.kafka.call import CHECKED, Api, Call
from quorumlog.server.kafka.errors import Refusal
from quorumlog.server.kafka.groups import calls, stored
from quorumlog.server.kafka.groups.coordinator import LedGroup
from quorumlog.server.kafka.groups.names import group_code
from quorumlog.server.kafka.groups.positions import Commit
from quorumlog.server.kafka.groups.rebalance import Identity, unknown_member
from quorumlog.server.kafka.transactions.calls import Codes, check_id
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.kafka.wire.messages.txn_offset_commit import (
    TxnOffsetCommitRequest,
    TxnOffsetCommitResponse,
    TxnOffsetCommitResponsePartition,
    TxnOffsetCommitResponseTopic,
)
from quorumlog.server.transactions import pending_offsets
from quorumlog.server.transactions.limits import MAX_PARTITIONS
from quorumlog.server.transactions.pending_offsets import PendingCommit, TransactionKey

_KNOWS_LOADING_FROM: Final = 2
_ABORTABLE_FROM: Final = 4
_ADDS_FROM: Final = 5


async def _handle(call: Call, request: TxnOffsetCommitRequest) -> TxnOffsetCommitResponse:
    check_id(call, WRITE, request.transactional_id)
    table = await calls.checked_table(call, WRITE, request.group_id)
    count = sum(len(topic.partitions) for topic in request.topics)
    calls.check_count(count, MAX_PARTITIONS, "partitions")
    response = _response(request, Code.NONE)
    commits = await calls.checked_commits(call, request, response)
    if commits:
        table, led = await _group(call, table, request)
        call.node.broker.metadata.check_loss_guard(topic_of_table(table), LOST_COMMITS)
        with call.node.groups.using(led):
            await _store(call, request, table, led, commits)
    return response


async def _group(call: Call, table: str, request: TxnOffsetCommitRequest) -> tuple[str, LedGroup]:
    """Return the group with the name of its table. A request without a member creates it."""
    led = await call.node.groups.find(table)
    if led is None and request.generation_id_or_member_epoch >= 0:
        raise Refusal(Code.ILLEGAL_GENERATION, "the group does not exist")
    if led is None:
        table = (await calls.create_if_missing(call, table)).table
        led = await call.node.groups.find(table)
    if led is None:
        raise Refusal(Code.NOT_COORDINATOR, "the group was deleted")
    return table, led


async def _store(
    call: Call,
    request: TxnOffsetCommitRequest,
    table: str,
    led: LedGroup,
    commits: Mapping[Source, Commit],
) -> None:
    pending = await _pending(call, table, led, commits, by_member=bool(request.member_id))
    transactions, group = call.node.transactions, request.group_id
    sender = Producer(request.producer_id, request.producer_epoch)
    codes = _codes(call)
    with transactions.ends.guard(group, sender.id) as guard:
        with codes.applied():
            confirmed = await transactions.confirm(
                request.transactional_id, sender, (), [group], adds=call.version >= _ADDS_FROM
            )
            confirmed.check(group)
        # No await from here to the append, so that neither an end nor a rebalance comes in between.
        if guard.ended_revision > confirmed.after_revision:
            raise Refusal(Code.INVALID_TXN_STATE, "the transaction has ended")
        calls.check_connected(call)
        _check_member(led, request, commits)
        transaction = TransactionKey(sender.id, confirmed.after_revision)
        store = led.store
        store.append(pending_offsets.writes_for(table, store.rows, transaction, pending))
    await led.committed()


async def _pending(
    call: Call, table: str, led: LedGroup, commits: Mapping[Source, Commit], *, by_member: bool
) -> dict[Source, PendingCommit]:
    """Prepare all that the end of the transaction stores, so that it needs no other partition."""
    positions = calls.positions_in(call, table, led.topic_id)
    first_positions = {}
    for first in sorted({source._replace(partition=0) for source in commits}):
        is_missing = led.store.rows.get(position_key(first)) is None
        needs_placeholder = is_missing and first not in commits
        first_positions[first] = (
            await positions.position_of(first, Commit()) if needs_placeholder else 0
        )
    return {
        source: PendingCommit(
            position=await positions.position_of(source, commit),
            note=positions.note_of(commit, by_member).decode(),
            first_position=first_positions[source._replace(partition=0)],
        )
        for source, commit in commits.items()
    }


def _check_member(
    led: LedGroup, request: TxnOffsetCommitRequest, sources: Collection[Source]
) -> None:
    """Raise Refusal unless the sender may commit, and this node still coordinates the group."""
    generation = request.generation_id_or_member_epoch
    who = Identity(request.member_id, request.group_instance_id or None)
    if generation >= 0 or ((who.id or who.instance) and led.has_members):
        try:
            led.check_commit(who, generation, sources, is_transactional=True)
        except Refusal as refusal:
            if refusal.code is not Code.STALE_MEMBER_EPOCH:
                raise
            # Producers do not know that code.
            raise Refusal(Code.ILLEGAL_GENERATION, str(refusal)) from None
        return
    with led.changing():
        if not led.group.members and stored.native_members(led.store.rows):
            raise unknown_member()


def _codes(call: Call) -> Codes:
    knows_loading = call.version >= _KNOWS_LOADING_FROM
    retry = Code.COORDINATOR_LOAD_IN_PROGRESS if knows_loading else Code.COORDINATOR_NOT_AVAILABLE
    knows_abortable = call.version >= _ABORTABLE_FROM
    return Codes(
        fenced=Code.INVALID_PRODUCER_EPOCH,
        not_added=Code.TRANSACTION_ABORTABLE if knows_abortable else Code.INVALID_TXN_STATE,
        busy=retry,
        unavailable=retry,
    )


def _response(request: TxnOffsetCommitRequest, code: Code) -> TxnOffsetCommitResponse:
    """Return a response that has ``code`` for every partition of the request."""
    response = TxnOffsetCommitResponse()
    for topic in request.topics:
        results = [
            TxnOffsetCommitResponsePartition(partition_index=asked.partition_index, error_code=code)
            for asked in topic.partitions
        ]
        response.topics.append(TxnOffsetCommitResponseTopic(name=topic.name, partitions=results))
    return response


def _refuse(request: TxnOffsetCommitRequest, error: QuorumlogError) -> TxnOffsetCommitResponse:
    return _response(request, group_code(error))


API: Final = Api(TxnOffsetCommitRequest, CHECKED, _handle, _refuse)
