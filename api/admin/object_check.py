"""Serves ``Admin.CheckObjects``, which checks that the objects of partitions are in the bucket.

A whole check can take much longer than a call may. So the client drives it:

1. A request without positions returns the Raft groups of all partitions.
2. The client sends *positions*: a Raft group, and the page of its list of objects at which to
   continue.
3. The node checks the partitions that it is responsible for, page by page, for a few seconds. It
   returns one *part* for each page, with the lost objects and the number of the next page.
4. The client repeats that until no partition has a next page.

An *object* holds old records of a partition in object storage, the *bucket*. A node is
*responsible* for the partitions that it leads, and for those of deleted topics of which it has the
newest files. Positions of other partitions get no part, and neither do those that the node has not
reached in time. The caller is ``quorumlog cluster check-objects``.
"""

import asyncio
from typing import Final

from quorumlog._base.runtime.tasks import for_each
from quorumlog.errors import InvalidArgument, NotLeader, Unavailable
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.wire_errors import clip
from quorumlog.server.admin.metadata_commands import apply_command
from quorumlog.server.broker.roles.admin import AdminBroker
from quorumlog.server.metadata.commands import BARRIER
from quorumlog.types import RaftGroupId

_MAX_POSITIONS: Final = 1000
_AT_ONCE: Final = 4
"""The number of partitions that are checked at the same time."""
_BUDGET_S: Final = 3.0
"""No further page is begun after this time."""
_PAGE_LIMIT_S: Final = 45.0
"""The time limit of one page. Together with ``_BUDGET_S``, it is below the client's time limit."""
_MAX_LOST: Final = 2000
"""No further page is begun when the response names this number of objects."""


async def check_objects(
    broker: AdminBroker, request: pb.CheckObjectsRequest
) -> pb.CheckObjectsResponse:
    if len(request.positions) > _MAX_POSITIONS:
        raise InvalidArgument(
            f"a request must have at most {_MAX_POSITIONS} positions, not {len(request.positions)}"
        )
    if not request.positions:
        # The barrier changes nothing. It brings this node's metadata up to date.
        await apply_command(broker, BARRIER)
        topics = broker.metadata.topics_with_records()
        groups = (partition.group for topic in topics for partition in topic.partitions)
        return pb.CheckObjectsResponse(all_groups=groups)
    # A node that has just started may not know yet whether its bucket is that of the cluster.
    if not broker.bucket.is_confirmed:
        await broker.bucket.settled_access()
        # A cluster without any bucket has had no reason to read the files of its deleted topics.
        # `kept` has the catalogs of objects of the deleted topics that this node holds.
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
    broker: AdminBroker, group: RaftGroupId, page: int
) -> pb.CheckObjectsResponse.Part | None:
    """Check one page of objects. Returns None if another node is responsible for the partition.

    A part with an error has no next page, so it ends the check of its partition.
    """
    part = pb.CheckObjectsResponse.Part(group=group)
    try:
        async with asyncio.timeout(_PAGE_LIMIT_S):
            result, next_page = await broker.object_check.check(group, page)
    except NotLeader:
        return None
    except TimeoutError:
        part.error = f"the bucket has not answered in {_PAGE_LIMIT_S:g} s"
        return part
    except Unavailable as error:
        part.error = clip(str(error))
        return part
    part.objects = result.objects
    part.size_bytes = result.size_bytes
    # These count the objects in the folder of each cluster, and those with each encryption key.
    part.folders.update(result.folders)
    part.keys.update(result.keys)
    for lost in result.lost:
        part.lost.add(name=lost.name, cause=clip(lost.cause), next_offset=lost.next_offset)
    if result.missing_keys:
        part.error = (
            f"the key {min(result.missing_keys)!r} is not in the key ring: use a key file that "
            "has this key"
        )
    elif next_page is not None:
        part.next_page = next_page
    return part
