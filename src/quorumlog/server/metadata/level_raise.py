"""What the metadata's leader does before it raises the feature level.

A node's release in the metadata may be out of date: the node may just have been downgraded. So each
node first marks its data directory with the level, and earlier releases then refuse that directory.
Only after that is the command proposed. Even a refused command would be in the log, where it stops
a node of an earlier release.

The *feature level* names the oldest release that can read what the cluster stores (:mod:`.levels`).
:mod:`.proposer` calls :func:`mark_directories` for each command that raises it.
"""

from collections.abc import Awaitable, Callable

from quorumlog._base.runtime.tasks import gather
from quorumlog.errors import QuorumlogError, UnsafeChange
from quorumlog.protocol.releases import Level, level_text, release_of
from quorumlog.server.metadata.levels import LEVELS
from quorumlog.server.metadata.state import MetadataState
from quorumlog.types import NodeId

RequireLevel = Callable[[NodeId, Level, bool], Awaitable[None]]
"""Lets a node mark its directory. With True, the node only answers that it could."""


def available_level(metadata: MetadataState) -> Level:
    """The highest level that this node and all registered ones know."""
    return max([metadata.level, *filter(metadata.every_node_runs, LEVELS)])


def check_releases(metadata: MetadataState, level: Level) -> None:
    """Raise UnsafeChange if a node is registered with a release before ``level``."""
    if old := nodes_before(metadata, level):
        raise UnsafeChange(
            f"feature level {level_text(level)} needs release {level_text(level)} or later on "
            f"every node, but {old}: upgrade or remove these nodes"
        )


def nodes_before(metadata: MetadataState, level: Level) -> str:
    """The nodes with a release before ``level``, for an error. Empty: there are none."""
    return ", ".join(
        f"{node.name or node.id} runs {node.version or 'an unknown release'}"
        for node in metadata.nodes()
        if release_of(node.version) < level
    )


async def mark_directories(metadata: MetadataState, level: Level, require: RequireLevel) -> None:
    """Return when no registered node can go back to a release before ``level``.

    Raises:
        UnsafeChange: a node runs such a release, or does not answer.
    """
    marked: set[NodeId] = set()
    # Further nodes can register while these are asked, so repeat until none is left.
    while nodes := [node.id for node in metadata.nodes() if node.id not in marked]:
        check_releases(metadata, level)
        # A first round without effect, so that no directory is marked while some node is down.
        for is_trial in (True, False):
            asked = (_objection(metadata, node, require(node, level, is_trial)) for node in nodes)
            objections = "; ".join(filter(None, await gather(*asked)))
            if objections:
                advice = "start, upgrade or remove these nodes, and try again"
                if marked or not is_trial:
                    advice += ". Earlier releases may refuse the directories of the nodes already"
                raise UnsafeChange(
                    f"every node must confirm feature level {level_text(level)}, but "
                    f"{objections}: {advice}"
                )
        marked.update(nodes)


async def _objection(metadata: MetadataState, node_id: NodeId, call: Awaitable[None]) -> str:
    """Await ``call``. Returns its failure as part of an error message, or empty if it succeeds."""
    try:
        await call
    except QuorumlogError as error:
        node = metadata.node(node_id)
        return f"{node.name if node else node_id} does not ({error})"
    return ""
