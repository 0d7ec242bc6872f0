"""DescribeProducers: the idempotent producers that some partitions remember.

The leader of each partition answers. A producer with an open transaction has the offset at which
that begins, so tools find the one that holds readers back. There is no epoch of the coordinator.
"""

from functools import partial
from typing import Final

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._shared.permissions.rules import READ
from quorumlog.errors import QuorumlogError
from quorumlog.server.kafka.call import CHECKED, Api, Call
from quorumlog.server.kafka.lookups import confirmed, run_lookups
from quorumlog.server.kafka.wire.messages.describe_producers import (
    DescribeProducersRequest,
    DescribeProducersResponse,
    PartitionResponse,
    ProducerState,
    TopicResponse,
)
from quorumlog.server.partition.producer_states import producer_states
from quorumlog.server.partition.producers import KAFKA_SEQUENCES

_MAX_EPOCH: Final = 2**31 - 1
"""The epochs of native producers have one more bit."""
_MAX_PRODUCER_ID: Final = 2**63 - 1


async def _handle(call: Call, request: DescribeProducersRequest) -> DescribeProducersResponse:
    # Each partition is there once, so that a small request cannot ask for a huge response.
    results: dict[str, dict[int, PartitionResponse]] = {}
    for topic in request.topics:
        results.setdefault(topic.name, {}).update(
            {
                number: PartitionResponse(partition_index=number)
                for number in topic.partition_indexes
            }
        )
    await run_lookups(
        [
            partial(_look_up, call, topic, result)
            for topic, partitions in results.items()
            for result in partitions.values()
        ]
    )
    return DescribeProducersResponse(
        topics=[
            TopicResponse(name=topic, partitions=list(partitions.values()))
            for topic, partitions in results.items()
        ]
    )


async def _look_up(call: Call, topic: str, result: PartitionResponse) -> None:
    try:
        call.topic(READ, topic)
        led = call.node.reads.led(topic, result.partition_index)
        await confirmed(led.read_barrier())
    except QuorumlogError as error:
        result.error_code, result.error_message = call.failed(error), str(error)
        return
    await defer_if_long(Work.REQUEST)
    for state in producer_states(led.machine):
        if state.producer_id > _MAX_PRODUCER_ID:
            continue  # a native client has invented it
        described = ProducerState(
            producer_id=state.producer_id,
            producer_epoch=min(state.epoch, _MAX_EPOCH),
            last_timestamp=state.last_timestamp_ms,
            coordinator_epoch=-1,
        )
        if state.last_sequence is not None:
            described.last_sequence = state.last_sequence % KAFKA_SEQUENCES
        if state.first_open_offset is not None:
            described.current_txn_start_offset = state.first_open_offset
        result.active_producers.append(described)


API: Final = Api(DescribeProducersRequest, CHECKED, _handle)
