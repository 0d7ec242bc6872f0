"""The build hook that makes the links below src/quorumlog/, if they are missing.

Four packages are folders at the root of the project. An editable installation and the tests find
them through symbolic links, which git tracks. A source distribution cannot contain these links,
because its builder would follow them and store the files at the wrong place.
"""

from pathlib import Path
from typing import Any, Final

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

PACKAGES_AT_THE_ROOT: Final = ("api", "log", "replication", "discovery")


class PackageLinks(BuildHookInterface):
    """A hook that hatchling runs before it builds a wheel, see pyproject.toml."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if version != "editable":
            return  # an ordinary wheel gets copies of the folders
        for package in PACKAGES_AT_THE_ROOT:
            link = Path(self.root, "src", "quorumlog", package)
            if not link.exists():
                link.symlink_to(Path("..", "..", package), target_is_directory=True)
