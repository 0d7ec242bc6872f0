"""DescribeTransactions: the producer and the last transaction of some transactional ids.

The coordinator answers. Partitions of topics that the caller may not describe are left out, and so
are the groups of a transaction, which Kafka shows as partitions of ``__consumer_offsets``.
"""

from typing import Final

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._shared.permissions.rules import DESCRIBE
from quorumlog.errors import QuorumlogError
from quorumlog.server.access.call_rules import STORED
from quorumlog.server.kafka.call import CHECKED, Api, Call
from quorumlog.server.kafka.errors import Refusal
from quorumlog.server.kafka.transactions import calls
from quorumlog.server.kafka.transactions.shown import shown
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.kafka.wire.messages.describe_transactions import (
    DescribeTransactionsRequest,
    DescribeTransactionsResponse,
    TopicData,
    TransactionState,
)
from quorumlog.types import RaftGroupId


async def _handle(call: Call, request: DescribeTransactionsRequest) -> DescribeTransactionsResponse:
    response = DescribeTransactionsResponse()
    for transactional_id in dict.fromkeys(request.transactional_ids):
        await defer_if_long(Work.REQUEST)
        try:
            state = await _describe(call, transactional_id)
        except QuorumlogError as error:
            call.failed(error)
            code = calls.code_at_coordinator(error)
            state = TransactionState(transactional_id=transactional_id, error_code=code)
        response.transaction_states.append(state)
    return response


async def _describe(call: Call, transactional_id: str) -> TransactionState:
    calls.check_id(call, DESCRIBE, transactional_id)
    table = await call.node.transactions.coordinator().led()
    entry = table.entry(transactional_id)
    found = None if entry is None else shown(table, transactional_id, entry)
    await table.confirmed(table.revision_of(transactional_id))
    if entry is None or found is None:
        raise Refusal(Code.TRANSACTIONAL_ID_NOT_FOUND, "the transactional id does not exist")
    return TransactionState(
        transactional_id=transactional_id,
        transaction_state=found.state,
        transaction_timeout_ms=entry.timeout_ms,
        transaction_start_time_ms=entry.began_wall_ms or -1,
        producer_id=entry.producer_id,
        producer_epoch=entry.epoch,
        topics=_topics(call, found.partitions),
    )


def _topics(call: Call, raft_groups: list[int]) -> list[TopicData]:
    metadata = call.node.broker.metadata
    by_topic: dict[str, list[int]] = {}
    for raft_group in raft_groups:
        partition = metadata.group(RaftGroupId(raft_group))
        if partition is not None:
            topic = metadata.topic_of(partition.group).name
            by_topic.setdefault(topic, []).append(partition.partition)
    return [
        TopicData(topic=topic, partitions=partitions)
        for topic, partitions in by_topic.items()
        if call.checked.allows((DESCRIBE, STORED, topic))
    ]


API: Final = Api(DescribeTransactionsRequest, CHECKED, _handle)
