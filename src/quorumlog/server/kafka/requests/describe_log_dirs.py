"""DescribeLogDirs: the disk space of this node, and the sizes of its replicas.

Consoles and ``kafka-log-dirs`` send it to each broker, and add up the sizes of topics. A node has
one directory. Each worker of a machine is a broker with a directory of its own, so all of them
report the same file system. The size of a replica is that of its segments and its key index,
without the records in object storage.

Tables, deleted topics and topics that the caller may not describe are left out, as in Metadata. So
is a replica that is not open, because it has failed or the node is starting. Kafka does the same
with a log that is offline.
"""

from collections import defaultdict
from typing import Final

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._shared.permissions.rules import CLUSTER, DESCRIBE
from quorumlog.errors import PermissionDenied, StorageError
from quorumlog.server.access.call_rules import STORED
from quorumlog.server.kafka.call import CHECKED, Api, Call
from quorumlog.server.kafka.errors import Refusal
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.kafka.wire.messages.describe_log_dirs import (
    DescribeLogDirsPartition,
    DescribeLogDirsRequest,
    DescribeLogDirsResponse,
    DescribeLogDirsResult,
    DescribeLogDirsTopic,
)
from quorumlog.server.status.reports.usage import Usage

_ATTEMPTS: Final = 5
"""Each waits a second for the disk. Tools show a directory with an error as offline, which a busy
disk is not."""


async def _handle(call: Call, request: DescribeLogDirsRequest) -> DescribeLogDirsResponse:
    try:
        call.check((DESCRIBE, CLUSTER, ""))
    except PermissionDenied as error:
        # Before version 3, the missing directory tells clients the same.
        refusal = Refusal(Code.CLUSTER_AUTHORIZATION_FAILED, str(error))
        return DescribeLogDirsResponse(error_code=call.failed(refusal))
    await call.node.cluster.until_started()
    result = DescribeLogDirsResult(log_dir=call.node.directory)
    usage = await _usage(call)
    if usage is None:
        result.error_code = call.failed(StorageError("the disk does not report its sizes"))
    else:
        result.topics = await _topics(call, request, usage)
        if usage.space is not None:
            result.total_bytes = usage.space.total_bytes
            result.usable_bytes = usage.space.free_bytes
    return DescribeLogDirsResponse(results=[result])


async def _usage(call: Call) -> Usage | None:
    """Return the report of this node. None: its disk fails or hangs."""
    broker = call.node.broker
    for _ in range(_ATTEMPTS):
        reports = await broker.usage(nodes=[broker.node_id])
        if reports:
            return reports[broker.node_id]
    return None


async def _topics(
    call: Call, request: DescribeLogDirsRequest, usage: Usage
) -> list[DescribeLogDirsTopic]:
    """Return the sizes of the replicas that the request names. Without a list, it means all."""
    asked: defaultdict[str, set[int]] = defaultdict(set)
    for asked_topic in request.topics or ():
        asked[asked_topic.topic].update(asked_topic.partitions)
    asks_for_all = request.topics is None
    described = []
    for topic in call.node.broker.metadata.topics():
        if topic.config.table or not (asks_for_all or topic.name in asked):
            continue
        await defer_if_long(Work.REQUEST)
        partitions = [
            DescribeLogDirsPartition(
                partition_index=each.partition, partition_size=usage.bytes_of(each.group)
            )
            for each in topic.partitions
            if each.group in usage.sizes and (asks_for_all or each.partition in asked[topic.name])
        ]
        if partitions and call.checked.allows((DESCRIBE, STORED, topic.name)):
            described.append(DescribeLogDirsTopic(name=topic.name, partitions=partitions))
    return described


API: Final = Api(DescribeLogDirsRequest, CHECKED, _handle)
