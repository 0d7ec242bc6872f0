"""OffsetCommit: stores how far a consumer group has read partitions.

A member commits with its generation. The write has that generation as a condition, so a member that
has lost its partitions cannot move their positions. In the new protocol, the member's epoch takes
its place (``kafka/groups/seated.py``). An *outsider* commits without a generation: a tool that
resets a group, or a consumer that chooses its own partitions. It may commit only while the group
has no members.

A client that gets no response in time closes its connection, and sends its next commit on another
one. The first commit is then dropped, or stored before the second. But a commit has no sequence
number. So if the network delivers it late, and the end of its connection even later, it replaces
the second one, as in Kafka.
"""

from contextlib import suppress
from typing import Final

from quorumlog._shared.permissions.rules import WRITE
from quorumlog.coordination.transactions import AsyncTransaction
from quorumlog.errors import ComparisonFailed, NotLeader, QuorumlogError
from quorumlog.protocol.group_keys import Source
from quorumlog.server.kafka.call import CHECKED, Api, Call
from quorumlog.server.kafka.errors import Refusal
from quorumlog.server.kafka.groups import calls
from quorumlog.server.kafka.groups.limits import MAX_PARTITIONS
from quorumlog.server.kafka.groups.names import group_code
from quorumlog.server.kafka.groups.outsiders import Seen, while_none_joins
from quorumlog.server.kafka.groups.positions import Commit, Positions
from quorumlog.server.kafka.groups.rebalance import Identity, unknown_member
from quorumlog.server.kafka.lookups import reading_within
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.kafka.wire.messages.offset_commit import (
    OffsetCommitRequest,
    OffsetCommitResponse,
    OffsetCommitResponsePartition,
    OffsetCommitResponseTopic,
)

_HAS_EPOCHS_FROM: Final = 9
_ATTEMPTS: Final = 5
_ARRIVAL_S: Final = 2.0
"""The limit for reading the stored positions when a commit arrives. It is far less than the time
after which a client gives a request up, and sends a later one."""


async def _handle(call: Call, request: OffsetCommitRequest) -> OffsetCommitResponse:
    table = await calls.checked_table(call, WRITE, request.group_id)
    count = sum(len(topic.partitions) for topic in request.topics)
    calls.check_count(count, MAX_PARTITIONS, "partitions")
    response = _response(request, Code.NONE)
    commits = await calls.checked_commits(call, request, response)
    if commits and await _is_from_outsider(call, table, request):
        await _store_for_outsider(call, table, commits)
    elif commits:
        await _store_for_member(call, table, request, commits)
    return response


async def _is_from_outsider(call: Call, table: str, request: OffsetCommitRequest) -> bool:
    if request.generation_id_or_member_epoch >= 0:
        return False
    if not request.member_id:
        return True
    # Kafka ignores the member id of a commit without a generation if the group is empty.
    led = await call.node.groups.find(table)
    return led is None or not led.has_members


async def _store_for_member(
    call: Call, table: str, request: OffsetCommitRequest, commits: dict[Source, Commit]
) -> None:
    led = await calls.group_of_member(call, table)
    who = Identity(request.member_id, request.group_instance_id or None)
    generation = request.generation_id_or_member_epoch
    known = led.seated.members.get(who.id)
    if known is not None and known.classic is None and call.version < _HAS_EPOCHS_FROM:
        raise Refusal(Code.UNSUPPORTED_VERSION, "a member with an epoch must commit with version 9")

    def begin() -> AsyncTransaction[bytes]:
        """Return a transaction with the conditions, to which ``write`` adds the positions."""
        calls.check_connected(call)
        return guarded(led.table.transaction())

    guarded = led.check_commit(who, generation, commits, is_transactional=False)
    async with led.in_order(commits):
        for _ in range(_ATTEMPTS):
            with suppress(ComparisonFailed):
                positions = calls.positions_in(call, table, led.topic_id)
                return await positions.write(commits, begin, by_member=True)
            if not led.seated.members:
                raise Refusal(Code.ILLEGAL_GENERATION, f"generation {generation} has ended")
            # The member has changed while this commit waited, but may still have these partitions.
            guarded = led.check_commit(who, generation, commits, is_transactional=False)
    raise Refusal(Code.COORDINATOR_LOAD_IN_PROGRESS, "the member's assignment keeps changing")


async def _store_for_outsider(call: Call, table: str, commits: dict[Source, Commit]) -> None:
    """Store the commits while the group has no members, at its coordinator or at any other node."""
    groups = call.node.groups
    try:
        led = await groups.find(table)
    except NotLeader:
        led = None
    table, topic_id = await calls.create_if_missing(call, table)
    positions = calls.positions_in(call, table, topic_id)
    revisions = None if led else await _replaceable(positions, commits)

    async def store(seen: Seen) -> None:
        """``seen`` has the members that ``while_none_joins`` has read. If one joins before the
        write, the transaction fails, and this is called again."""

        def begin() -> AsyncTransaction[bytes]:
            calls.check_connected(call)
            return seen.begin()

        if seen.members:
            raise unknown_member()
        await positions.write(commits, begin, revisions)

    if led is None:
        await while_none_joins(groups.table(table, topic_id), store)
        return
    with groups.using(led):
        async with led.in_order(commits):
            await while_none_joins(led.table, store)


async def _replaceable(positions: Positions, commits: dict[Source, Commit]) -> dict[Source, int]:
    """The revisions of the positions that a node other than the coordinator may replace.

    Such a node cannot refuse the commit: the admin client of librdkafka never asks again for the
    coordinator that it was told before the table existed. The node does not know the order of the
    commits, so it replaces only what is stored when the request arrives.
    """
    async with reading_within(_ARRIVAL_S):
        return await positions.revisions(list(commits))


def _response(request: OffsetCommitRequest, code: Code) -> OffsetCommitResponse:
    """Return a response that has ``code`` for every partition of the request."""
    return OffsetCommitResponse(
        topics=[
            OffsetCommitResponseTopic(
                name=topic.name,
                partitions=[
                    OffsetCommitResponsePartition(
                        partition_index=partition.partition_index, error_code=code
                    )
                    for partition in topic.partitions
                ],
            )
            for topic in request.topics
        ]
    )


def _refuse(request: OffsetCommitRequest, error: QuorumlogError) -> OffsetCommitResponse:
    return _response(request, group_code(error))


# The Kafka port serves the request by this declaration. CHECKED means that the handler checks the
# permissions itself. If the handler raises, `_refuse` gives all partitions the code of that error.
API: Final = Api(OffsetCommitRequest, CHECKED, _handle, _refuse)
