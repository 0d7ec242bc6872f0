"""AddPartitionsToTxn: an old client names partitions before its transaction writes to them.

The first ones open the transaction. If any partition is refused, none is added. The response waits
until these partitions have the end of the producer's previous transaction, where Kafka would make
the client try again. Versions from 4 on are only for Kafka's brokers.
"""

from typing import Final

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._shared.permissions.rules import WRITE
from quorumlog.errors import QuorumlogError
from quorumlog.protocol.transaction_keys import Producer
from quorumlog.server.kafka.call import CHECKED, Api, Call
from quorumlog.server.kafka.errors import Refusal
from quorumlog.server.kafka.groups.calls import check_connected
from quorumlog.server.kafka.transactions import calls
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.kafka.wire.messages.add_partitions_to_txn import (
    AddPartitionsToTxnRequest,
    AddPartitionsToTxnResponse,
    AddPartitionsToTxnResponseAddPartitionsToTxnPartitionResult,
    AddPartitionsToTxnResponseAddPartitionsToTxnTopicResult,
)
from quorumlog.server.transactions.limits import MAX_PARTITIONS

_TopicResult = AddPartitionsToTxnResponseAddPartitionsToTxnTopicResult
_PartitionResult = AddPartitionsToTxnResponseAddPartitionsToTxnPartitionResult


async def _handle(call: Call, request: AddPartitionsToTxnRequest) -> AddPartitionsToTxnResponse:
    transactional_id = request.v3_and_below_transactional_id
    calls.check_id(call, WRITE, transactional_id)
    count = sum(len(topic.partitions) for topic in request.v3_and_below_topics)
    if count > MAX_PARTITIONS:
        raise Refusal(Code.POLICY_VIOLATION, f"a transaction can have {MAX_PARTITIONS} partitions")
    await call.node.cluster.until_started()
    refused = _response(request, Code.OPERATION_NOT_ATTEMPTED)
    partitions: list[int] = []
    for topic in refused.results_by_topic_v3_and_below:
        for result in topic.results_by_partition:
            await defer_if_long(Work.REQUEST)
            try:
                found = call.topic(WRITE, topic.name).partition(result.partition_index)
                partitions.append(found.group)
            except QuorumlogError as error:
                result.partition_error_code = call.failed(error)
    if len(partitions) < count:
        return refused
    sender = Producer(request.v3_and_below_producer_id, request.v3_and_below_producer_epoch)
    check_connected(call)
    with calls.at_coordinator(call, knows_fenced_from=2).applied():
        coordinator = call.node.transactions.coordinator()
        confirmed = await coordinator.confirm(transactional_id, sender, partitions, (), adds=True)
        for partition in confirmed.delayed:
            confirmed.check(partition)
    return _response(request, Code.NONE)


def _response(request: AddPartitionsToTxnRequest, code: Code) -> AddPartitionsToTxnResponse:
    """Return a response that has ``code`` for every partition of the request."""
    response = AddPartitionsToTxnResponse()
    for topic in request.v3_and_below_topics:
        results = [
            _PartitionResult(partition_index=partition, partition_error_code=code)
            for partition in topic.partitions
        ]
        response.results_by_topic_v3_and_below.append(
            _TopicResult(name=topic.name, results_by_partition=results)
        )
    return response


def _refuse(
    request: AddPartitionsToTxnRequest, error: QuorumlogError
) -> AddPartitionsToTxnResponse:
    return _response(request, calls.code_at_coordinator(error))


API: Final = Api(AddPartitionsToTxnRequest, CHECKED, _handle, _refuse)
