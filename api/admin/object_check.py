"""The call ``CheckObjects``: a node checks objects for a few seconds, and tells how far it got."""

import asyncio
from typing import Final

from quorumlog.broker.admin.metadata_commands import apply_command
from quorumlog.broker.broker import Broker
from quorumlog.broker.metadata.commands import BARRIER
from quorumlog.errors import InvalidArgument, NotLeader, Unavailable
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.wire_errors import clip
from quorumlog.runtime.tasks import for_each
from quorumlog.types import RaftGroupId

_MAX_POSITIONS: Final = 1000
_AT_ONCE: Final = 4
_BUDGET_S: Final = 3.0
"""No further page is begun after this time."""
_PAGE_LIMIT_S: Final = 45.0
"""With the budget, it is below the time for which the command waits."""
_MAX_LOST: Final = 2000
"""No further page is begun when the response names this number of objects."""


async def check_objects(broker: Broker, request: pb.CheckObjectsRequest) -> pb.CheckObjectsResponse:
    if len(request.positions) > _MAX_POSITIONS:
        raise InvalidArgument(
            f"a request must have at most {_MAX_POSITIONS} positions, not {len(request.positions)}"
        )
    if not request.positions:
        await apply_command(broker, BARRIER)
        topics = broker.metadata.topics_with_records()
        groups = (partition.group for topic in topics for partition in topic.partitions)
        return pb.CheckObjectsResponse(all_groups=groups)
    if not broker.bucket.is_confirmed:
        await broker.bucket.settled_access()
        # A cluster without any bucket has had no reason to read the files of its deleted topics.
        await broker.bucket.kept.update()
    loop = asyncio.get_running_loop()
    end_s = loop.time() + _BUDGET_S
    parts: list[pb.CheckObjectsResponse.Part] = []
    lost_count = 0

    async def check_partition(position: pb.CheckObjectsRequest.Position) -> None:
        nonlocal lost_count
        page: int | None = position.page
        while page is not None and loop.time() < end_s and lost_count < _MAX_LOST:
            part = await _check_page(broker, RaftGroupId(position.group), page)
            if part is None:
                return
            parts.append(part)
            lost_count += len(part.lost)
            page = part.next_page if part.HasField("next_page") else None

    await for_each(request.positions, check_partition, _AT_ONCE)
    return pb.CheckObjectsResponse(parts=parts)


async def _check_page(
    broker: Broker, group: RaftGroupId, page: int
) -> pb.CheckObjectsResponse.Part | None:
    """None: another node is responsible for the partition."""
    part = pb.CheckObjectsResponse.Part(group=group)
    try:
        async with asyncio.timeout(_PAGE_LIMIT_S):
            found, next_page = await broker.object_check.check(group, page)
    except NotLeader:
        return None
    except TimeoutError:
        part.error = f"the bucket has not answered in {_PAGE_LIMIT_S:g} s"
        return part
    except Unavailable as error:
        part.error = clip(str(error))
        return part
    part.objects, part.size_bytes = found.objects, found.size_bytes
    part.folders.update(found.folders)
    part.keys.update(found.keys)
    for each in found.lost:
        part.lost.add(name=each.name, cause=clip(each.cause), next_offset=each.next_offset)
    if found.missing_keys:
        part.error = (
            f"this node lacks the key {min(found.missing_keys)!r}: start it with a key file that "
            "has this key"
        )
    elif next_page is not None:
        part.next_page = next_page
    return part
