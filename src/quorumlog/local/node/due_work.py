"""Does the periodic work of a directory's node before it stops (docs/design/embedded.md).

A node deletes and compacts old records at intervals. The node of a script does not live until its
first interval is over, so its directory would only ever grow. It therefore does this work when its
last client has left: in the partitions that the script has opened, and in some others, which it
*visits*. A *turn* is one call of everything that deletes, compacts or uploads.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from quorumlog.errors import OutcomeUnknown, StorageError, Unavailable
from quorumlog.protocol.topic_config import DELETE
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.node.core import NodeCore
from quorumlog.types import RaftGroupId

TURNS_S: Final = 2.0
"""No turn begins after this time. The next program continues the work. A pass of compaction that
has begun is completed, because a long one would otherwise never be."""

_PAUSE_S: Final = 0.002
"""Between two turns, the logs seal their segments, and commit the commands of the last turn."""


async def do_due_work(core: NodeCore, visited: Sequence[RaftGroupId]) -> None:
    """Open the ``visited`` partitions, and make turns until nothing is due in any open one."""
    loop = asyncio.get_running_loop()
    controller = core.controller
    deadline_s = loop.time() + TURNS_S
    await controller.open_partitions(visited)
    await core.broker.tables.do_due_work()
    with suppress(StorageError, Unavailable, OutcomeUnknown, OSError):  # the next run tries again
        # No event shows that the effects of a turn are complete, so the turns repeat after a pause.
        while await controller.do_due_work() and loop.time() < deadline_s:  # noqa: ASYNC110
            await asyncio.sleep(_PAUSE_S)


def partitions_to_visit(
    metadata: MetadataState, *, since_ms: int, now_ms: int, interval_ms: int
) -> list[RaftGroupId]:
    """Return the Raft groups of the partitions to clean in this run, even if no client has used
    them.

    Each interval of ``interval_ms`` since the epoch belongs to one of the partitions with retention
    or compaction, in turns. The result has those whose intervals have begun since the last run, at
    ``since_ms``. So a script that runs often visits at most one partition, however many there are,
    and a daily one visits them all.
    """
    groups = sorted(
        partition.group
        for topic in metadata.topics()
        if topic.config.retention.is_limited or topic.config.cleanup != DELETE
        for partition in topic.partitions
    )
    intervals = range(since_ms // interval_ms + 1, now_ms // interval_ms + 1)
    return [groups[number % len(groups)] for number in intervals[: len(groups)]]
