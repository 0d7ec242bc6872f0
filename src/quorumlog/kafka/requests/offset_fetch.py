"""OffsetFetch: the positions of a group. Any node answers, with a read at the table's leader."""

from typing import Final

from quorumlog.broker.access.call_rules import STORED
from quorumlog.errors import NotFound, PermissionDenied, QuorumlogError, Unavailable
from quorumlog.kafka.call import CHECKED, Api, Call
from quorumlog.kafka.groups import calls
from quorumlog.kafka.groups.limits import MAX_PARTITIONS
from quorumlog.kafka.groups.names import group_code
from quorumlog.kafka.groups.positions import Commit, Positions
from quorumlog.kafka.wire.codes import Code
from quorumlog.kafka.wire.messages.offset_fetch import (
    OffsetFetchRequest,
    OffsetFetchResponse,
    OffsetFetchResponsePartition,
    OffsetFetchResponseTopic,
)
from quorumlog.permissions.rules import DESCRIBE, READ
from quorumlog.protocol.group_keys import Source
from quorumlog.protocol.topic_id import ANY_TOPIC
from quorumlog.types import RaftGroupId

_Results = dict[str, dict[int, OffsetFetchResponsePartition]]


async def _handle(call: Call, request: OffsetFetchRequest) -> OffsetFetchResponse:
    table = calls.checked_table(call, READ, request.group_id)
    positions = calls.positions_in(call, table, ANY_TOPIC)
    if request.topics is None:
        return _response(await _all(call, positions))
    count = sum(len(topic.partition_indexes) for topic in request.topics)
    calls.check_count(count, MAX_PARTITIONS, "partitions")
    results, sources = _without_commits(request, Code.NONE), []
    missing: set[tuple[str, int]] = set()
    for topic, partitions in results.items():
        for partition, result in partitions.items():
            await call.node.slices.pause_if_due()
            try:
                sources.append(calls.source_of(call, DESCRIBE, topic, partition))
            except PermissionDenied as error:
                result.error_code = call.failed(error)
            except NotFound:
                missing.add((topic, partition))
    if missing:
        await _check_missing(call, positions, missing)
    for source, commit in (await positions.read(sources)).items():
        results[source.topic][source.partition] = _result(source.partition, commit)
    return _response(results)


async def _check_missing(call: Call, positions: Positions, missing: set[tuple[str, int]]) -> None:
    """A client resets a partition without a commit. So a node that lags must not claim that."""
    metadata = call.node.broker.metadata
    for source in await positions.sources():
        if (source.topic, source.partition) in missing and (
            source.number >= metadata.next_group
            or metadata.group(RaftGroupId(source.number)) is not None
        ):
            raise Unavailable(f"this node does not know partition {source} yet")


async def _all(call: Call, positions: Positions) -> _Results:
    sources = [each for each in await positions.sources() if _is_visible(call, each)]
    results: _Results = {}
    for source, commit in (await positions.read(sources)).items():
        if commit != Commit():
            result = _result(source.partition, commit)
            results.setdefault(source.topic, {})[source.partition] = result
    return results


def _is_visible(call: Call, source: Source) -> bool:
    metadata = call.node.broker.metadata
    return (
        metadata.has_topic(source.topic)
        and metadata.partition(source.topic, 0).group == source.number
        and source.partition < metadata.partition_count(source.topic)
        and call.checked.allows((DESCRIBE, STORED, source.topic))
    )


def _result(partition: int, commit: Commit, code: Code = Code.NONE) -> OffsetFetchResponsePartition:
    return OffsetFetchResponsePartition(
        partition_index=partition,
        committed_offset=commit.offset,
        committed_leader_epoch=commit.leader_epoch,
        metadata=commit.metadata,
        error_code=code,
    )


def _without_commits(request: OffsetFetchRequest, code: Code) -> _Results:
    """Has each partition once, so that a small request cannot ask for a huge response."""
    results: _Results = {}
    for topic in request.topics or ():
        partitions = results.setdefault(topic.name, {})
        partitions.update({at: _result(at, Commit(), code) for at in topic.partition_indexes})
    return results


def _response(results: _Results, code: Code = Code.NONE) -> OffsetFetchResponse:
    topics = [
        OffsetFetchResponseTopic(name=name, partitions=list(partitions.values()))
        for name, partitions in results.items()
    ]
    return OffsetFetchResponse(topics=topics, error_code=code)


def _refuse(request: OffsetFetchRequest, error: QuorumlogError) -> OffsetFetchResponse:
    code = group_code(error)
    return _response(_without_commits(request, code), code)


API: Final = Api(OffsetFetchRequest, CHECKED, _handle, _refuse)
