"""The releases whose programs must keep working."""

from pathlib import Path
from typing import Final

from upgrade.release import RELEASES

ROOT: Final = Path(__file__).parents[2]

COMMITS: Final = {f"{major}.{minor}": it for (major, minor), it in reversed(RELEASES.items())}
"""The newest first."""

LAST: Final = next(iter(COMMITS))
