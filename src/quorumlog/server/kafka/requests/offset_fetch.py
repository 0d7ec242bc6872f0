"""OffsetFetch: the committed positions of a consumer group.

A consumer sends it when it has got partitions, to learn where to continue. Tools send it without
topics, and get all positions. A partition without a commit has the offset -1, and the consumer then
begins where ``auto.offset.reset`` says. Any node answers, with a read at the leader of the group's
table. From version 8 on, a request has several groups, each with an error code of its own.
When its response is full, the remaining groups get an error after which the client asks again.

With ``require_stable``, a partition gets UNSTABLE_OFFSET_COMMIT while a transaction may still move
its position, and the consumer asks again.

Positions are stored by ``Source``: a topic, a partition, and a number that tells the topic from an
earlier one with its name. That number is the id of the Raft group of its first partition.
"""

from collections.abc import Sequence
from typing import Final

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._shared.permissions.rules import DESCRIBE, READ
from quorumlog.errors import NotFound, PermissionDenied, QuorumlogError, Unavailable
from quorumlog.protocol.group_keys import Source
from quorumlog.protocol.topic_id import ANY_TOPIC
from quorumlog.server.access.call_rules import STORED
from quorumlog.server.kafka.call import CHECKED, Api, Call
from quorumlog.server.kafka.groups import calls, overview
from quorumlog.server.kafka.groups.limits import MAX_PARTITIONS
from quorumlog.server.kafka.groups.names import group_code
from quorumlog.server.kafka.groups.positions import Commit, Positions
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.kafka.wire.messages.offset_fetch import (
    OffsetFetchRequest,
    OffsetFetchRequestGroup,
    OffsetFetchRequestTopic,
    OffsetFetchRequestTopics,
    OffsetFetchResponse,
    OffsetFetchResponseGroup,
    OffsetFetchResponsePartition,
    OffsetFetchResponsePartitions,
    OffsetFetchResponseTopic,
    OffsetFetchResponseTopics,
)
from quorumlog.types import RaftGroupId

_Results = dict[str, dict[int, OffsetFetchResponsePartition]]
"""The entries of a response, by topic and partition."""
_Topics = Sequence[OffsetFetchRequestTopic | OffsetFetchRequestTopics] | None
"""The partitions that a request names for one group. None: all that have positions."""

_SEVERAL_GROUPS_FROM: Final = 8
_FULL_BYTES: Final = 4 * 1024 * 1024
"""A response with about this size gets the positions of no further group."""
_ENTRY_BYTES: Final = 20
"""Of a partition in a response, without its metadata."""


async def _handle(call: Call, request: OffsetFetchRequest) -> OffsetFetchResponse:
    if call.version < _SEVERAL_GROUPS_FROM:
        _check_count([request.topics])
        return _response(
            await _of_group(call, request.group_id, request.topics, request.require_stable)
        )
    calls.check_group_count(len(request.groups))
    _check_count([group.topics for group in request.groups])
    response = OffsetFetchResponse()
    members = {group.group_id: group for group in request.groups}
    size_bytes = 0
    for group, topics in _groups_in(request).items():
        await defer_if_long(Work.READ)
        if size_bytes >= _FULL_BYTES:
            code = Code.COORDINATOR_LOAD_IN_PROGRESS
            response.groups.append(OffsetFetchResponseGroup(group_id=group, error_code=code))
            continue
        try:
            await _check_member(call, members[group])
            results = await _of_group(call, group, topics, request.require_stable)
            entry = _group_entry(group, results)
            size_bytes += _size_of(results)
        except QuorumlogError as error:
            entry = OffsetFetchResponseGroup(group_id=group, error_code=calls.failed(call, error))
        response.groups.append(entry)
    return response


async def _check_member(call: Call, asked: OffsetFetchRequestGroup) -> None:
    """From version 9 on, a member of the new protocol names itself, and asks its coordinator."""
    if asked.member_id is not None or asked.member_epoch >= 0:
        led = await call.node.groups.find(await calls.checked_table(call, READ, asked.group_id))
        if led is not None and overview.is_seated(led.store.rows):
            led.seated.check_fetch(asked.member_id or "", asked.member_epoch)


def _size_of(results: _Results) -> int:
    """Estimate the bytes of ``results`` in a response."""
    size_bytes = 0
    for topic, partitions in results.items():
        size_bytes += len(topic)
        size_bytes += sum(_ENTRY_BYTES + len(each.metadata or "") for each in partitions.values())
    return size_bytes


def _groups_in(request: OffsetFetchRequest) -> dict[str, _Topics]:
    """Each group is answered once, so that a small request cannot ask for a huge response."""
    return {group.group_id: group.topics for group in request.groups}


def _check_count(groups: Sequence[_Topics]) -> None:
    count = sum(len(topic.partition_indexes) for topics in groups for topic in topics or ())
    calls.check_count(count, MAX_PARTITIONS, "partitions")


async def _of_group(call: Call, group: str, topics: _Topics, require_stable: bool) -> _Results:
    table = await call.node.groups.confirmed(await calls.checked_table(call, READ, group))
    positions = calls.positions_in(call, table, ANY_TOPIC)
    # Before the positions: a transaction that ends between the two reads has then moved them.
    unstable = await positions.unstable() if require_stable else set()
    if topics is None:
        results = await _all(call, positions)
    else:
        results = await _named(call, positions, topics)
    for source in unstable:
        partitions = results.get(source.topic, {})
        if source.partition in partitions and _may_be_current(call, source):
            code = Code.UNSTABLE_OFFSET_COMMIT
            if partitions[source.partition].error_code == Code.NONE:
                partitions[source.partition] = _result(source.partition, Commit(), code)
    return results


def _may_be_current(call: Call, source: Source) -> bool:
    """False if the topic of ``source`` is deleted. Another one may have its name."""
    return not call.node.tables.is_deleted(source.number)


async def _named(call: Call, positions: Positions, topics: _Topics) -> _Results:
    results = _without_commits(topics, Code.NONE)
    sources = []
    missing: set[tuple[str, int]] = set()
    for topic, partitions in results.items():
        for partition, result in partitions.items():
            await defer_if_long(Work.READ)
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
    return results


async def _check_missing(call: Call, positions: Positions, missing: set[tuple[str, int]]) -> None:
    """Raise Unavailable if the group has a position in a partition that this node has yet to learn.

    ``missing`` are the topics and partitions of the request that this node does not know. If it
    answered that they have no commit, the client would reset its position.
    """
    metadata = call.node.broker.metadata
    for source in await positions.sources():
        if (source.topic, source.partition) not in missing:
            continue
        # This node's metadata lacks either the topic, or a partition that was added to it.
        is_newer_topic = source.number >= metadata.next_group
        has_grown = metadata.group(RaftGroupId(source.number)) is not None
        # Otherwise the position is that of a deleted topic.
        if is_newer_topic or has_grown:
            raise Unavailable(f"this node does not know partition {source} yet")


async def _all(call: Call, positions: Positions) -> _Results:
    sources = [source for source in await positions.sources() if _is_visible(call, source)]
    results: _Results = {}
    for source, commit in (await positions.read(sources)).items():
        if commit != Commit():  # the default means that there is no commit
            result = _result(source.partition, commit)
            results.setdefault(source.topic, {})[source.partition] = result
    return results


def _is_visible(call: Call, source: Source) -> bool:
    """Whether the partition of a position still exists, and the caller may describe its topic."""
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


def _without_commits(topics: _Topics, code: Code) -> _Results:
    """Return an entry without a commit for each partition of the request. Each is there once, so
    that a small request cannot ask for a huge response."""
    results: _Results = {}
    for topic in topics or ():
        partitions = results.setdefault(topic.name, {})
        partitions.update(
            {partition: _result(partition, Commit(), code) for partition in topic.partition_indexes}
        )
    return results


def _response(results: _Results, code: Code = Code.NONE) -> OffsetFetchResponse:
    topics = [
        OffsetFetchResponseTopic(name=name, partitions=list(partitions.values()))
        for name, partitions in results.items()
    ]
    return OffsetFetchResponse(topics=topics, error_code=code)


def _group_entry(group: str, results: _Results) -> OffsetFetchResponseGroup:
    """As :func:`_response`, in the layout for several groups."""
    entry = OffsetFetchResponseGroup(group_id=group)
    for name, partitions in results.items():
        topic = OffsetFetchResponseTopics(name=name)
        topic.partitions = [
            OffsetFetchResponsePartitions(
                partition_index=result.partition_index,
                committed_offset=result.committed_offset,
                committed_leader_epoch=result.committed_leader_epoch,
                metadata=result.metadata,
                error_code=result.error_code,
            )
            for result in partitions.values()
        ]
        entry.topics.append(topic)
    return entry


def _refuse(request: OffsetFetchRequest, error: QuorumlogError) -> OffsetFetchResponse:
    """The response if ``_handle`` raises ``error``: the group and each partition get its code."""
    code = group_code(error)
    response = _response(_without_commits(request.topics, code), code)
    response.groups = [
        OffsetFetchResponseGroup(group_id=group, error_code=code) for group in _groups_in(request)
    ]
    return response


API: Final = Api(OffsetFetchRequest, CHECKED, _handle, _refuse)
