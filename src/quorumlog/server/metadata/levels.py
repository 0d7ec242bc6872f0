"""The feature levels (docs/design/compatibility.md).

A level has the number of the release that added it. Those below :data:`OLDEST` occur only in stored
data, and in a cluster that is about to be migrated. The state machine asks for them, because the
commands of an old log must have the effects that they had.
"""

from typing import Final

from quorumlog.errors import InvalidArgument
from quorumlog.protocol.releases import Level, level_text
from quorumlog.server.metadata._pb import metadata_pb2

UNRAISED: Final = (0, 2)
"""The level before any command has raised it. Releases 0.1 and 0.2 have no such command."""
LEVEL_0_3: Final = (0, 3)
LEVEL_0_4: Final = (0, 4)
OLDEST: Final = (0, 6)
"""This release stores the formats of this level in every cluster, and raises one that is below."""

LEVELS: Final = (UNRAISED, LEVEL_0_3, LEVEL_0_4, OLDEST)
NEWEST: Final = LEVELS[-1]


def parse_level(text: str) -> Level:
    """Raises InvalidArgument: this release has no such level."""
    for level in LEVELS:
        if text == level_text(level):
            return level
    raise InvalidArgument(
        f"this release knows the feature levels up to {level_text(NEWEST)}, not {text!r}"
    )


def raise_command(level: Level) -> metadata_pb2.Command:
    """The command that raises the cluster's feature level to ``level``."""
    return metadata_pb2.Command(raise_level=metadata_pb2.RaiseLevel(level=level_text(level)))
