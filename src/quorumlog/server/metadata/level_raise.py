"""What the metadata's leader does before it raises the feature level.

A node's release in the metadata may be out of date: the node may just have been downgraded. So each
node first marks its data directory with the level, and earlier releases then refuse that directory.
Only after that is the command proposed. Even a refused command would be in the log, where it stops
a node of an earlier release.

:mod:`.proposer` calls :func:`mark_directories` for each command that raises the level, except
for that of the migration.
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
    releases = [release_of(node.version) for node in metadata.nodes()]
    known = (level for level in LEVELS if all(release >= level for release in releases))
    return max([metadata.level, *known])


def _check_releases(metadata: MetadataState, level: Level) -> None:
    """Raise UnsafeChange if a node is registered with a release before ``level``."""
    old = ", ".join(
        f"{node.name or node.id} runs {node.version or 'an unknown release'}"
        for node in metadata.nodes()
        if release_of(node.version) < level
    )
    if old:
        raise UnsafeChange(
            f"feature level {level_text(level)} needs release {level_text(level)} or later on "
            f"every node, but {old}: upgrade or remove these nodes"
        )


async def mark_directories(metadata: MetadataState, level: Level, require: RequireLevel) -> None:
    """Return when no registered node can go back to a release before ``level``.

    Raises:
        UnsafeChange: a node runs such a release, or does not answer.
    """
    marked: set[NodeId] = set()
    # Further nodes can register while these are asked, so repeat until none is left.
    while nodes := [node.id for node in metadata.nodes() if node.id not in marked]:
        _check_releases(metadata, level)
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
