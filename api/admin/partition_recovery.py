"""The call ``RecoverPartitions``: converts between its messages and the plan of the broker."""

from typing import Final

from quorumlog.errors import InvalidArgument
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.replication.catch_up.generations import Loss
from quorumlog.server.admin.partition_recovery import PartitionRecovery
from quorumlog.server.admin.recovery_plan import Step
from quorumlog.server.broker.roles.admin import AdminBroker
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.status.safety import argument_for
from quorumlog.types import PAGE_BYTES

MAX_CONFIRMED: Final = 200
"""Partitions in one request, so that it fits into the audit log."""


async def recover_partitions(
    broker: AdminBroker, request: pb.RecoverPartitionsRequest
) -> pb.RecoverPartitionsResponse:
    if len(request.confirmed) > MAX_CONFIRMED:
        raise InvalidArgument(
            f"a call can confirm at most {MAX_CONFIRMED} partitions, not {len(request.confirmed)}"
        )
    confirmed = {(each.topic, each.partition): each for each in request.confirmed}

    def is_confirmed(step: Step) -> bool:
        seen = confirmed.get((step.topic.name, step.partition.partition))
        if seen is None:
            return False
        planned = _message(broker.metadata, step)
        is_same_copy = step.copy is None or seen.node == planned.node
        has_as_much = seen.end_offset <= planned.end_offset
        # A client before release 0.8 returns the fields that it does not know, too.
        has_as_much &= planned.missing_offsets <= seen.missing_offsets
        return is_same_copy and seen.loss == planned.loss and has_as_much

    steps = await PartitionRecovery(broker).recover(
        request.topics, is_confirmed, allow_missing=request.allow_missing
    )
    response, size_bytes = pb.RecoverPartitionsResponse(), 0
    # Those with an obstacle come last, so that repeated calls reach all others.
    for step in sorted(steps, key=lambda step: bool(step.obstacle)):
        message = _message(broker.metadata, step)
        size_bytes += message.ByteSize()
        if size_bytes > PAGE_BYTES:
            break
        response.partitions.append(message)
    response.omitted = len(steps) - len(response.partitions)
    return response


def _message(metadata: MetadataState, step: Step) -> pb.PartitionRecovery:
    message = pb.PartitionRecovery(
        topic=step.topic.name,
        partition=step.partition.partition,
        is_table=step.topic.config.table,
        down=[argument_for(metadata, node) for node in step.down],
        obstacle=step.obstacle,
        sets_loss_guard=step.sets_loss_guard,
    )
    if step.node is not None and step.generation is not None:
        loss = step.generation.loss
        message.node = argument_for(metadata, step.node)
        message.loss = loss.name.lower()
        message.records_loss = loss is not Loss.NOTHING and not step.topic.config.table
    if step.copy is not None:
        message.end_offset = step.copy.end_offset
        message.last_write_ms = step.copy.last_write_ms
        message.quarantined_directory = step.copy.quarantined.directory
        message.missing_offsets = step.copy.quarantined.missing_offsets
        message.first_missing = step.copy.quarantined.first_missing
    message.unused_directories.extend(
        f"{argument_for(metadata, node)}:{copy.quarantined.directory}"
        for node, copy in step.unused.items()
    )
    return message
