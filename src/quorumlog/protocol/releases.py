"""The numbers of releases, which are also those of feature levels."""

import re
from typing import Final

Level = tuple[int, int]
"""Major and minor number."""

OLDEST_PEER: Final = (0, 8)
"""The oldest release with whose nodes a node of this release works."""

# The refusals of event times below feature level 0.3 begin with these words, which are part of the
# protocol: a node's reason is only INVALID_ARGUMENT, and released clients would not recognize a new
# one as that class.
EVENT_TIME_IN_CALL: Final = "`timestamp` needs feature level 0.3 in this call"
EVENT_TIME_IN_TRANSACTION: Final = "an event time in a transaction"


def release_of(version: str) -> Level:
    """The major and minor number of ``version``; (0, 0) if it does not begin with them."""
    found = re.match(r"(\d{1,9})\.(\d{1,9})", version, re.ASCII)
    return (int(found[1]), int(found[2])) if found else (0, 0)


def is_older_peer(version: str) -> bool:
    """Whether ``version`` is known, and before :data:`OLDEST_PEER`."""
    return bool(version) and release_of(version) < OLDEST_PEER


def older_peer_text(node: str, version: str) -> str:
    """Why this release does not work with ``node``, and the way out. Both nodes may log it."""
    oldest = level_text(OLDEST_PEER)
    return (
        f"node {node} runs release {version}, and the newer nodes work only with release {oldest} "
        f"or later: upgrade all nodes to {oldest} first, or stop all nodes and start them with "
        "the new release"
    )


def level_text(level: Level) -> str:
    return f"{level[0]}.{level[1]}"
