"""The numbers of releases, which are also those of feature levels."""

import re

Level = tuple[int, int]
"""Major and minor number."""


def release_of(version: str) -> Level:
    """The major and minor number of ``version``; (0, 0) if it does not begin with them."""
    found = re.match(r"(\d{1,9})\.(\d{1,9})", version, re.ASCII)
    return (int(found[1]), int(found[2])) if found else (0, 0)


def level_text(level: Level) -> str:
    return f"{level[0]}.{level[1]}"
