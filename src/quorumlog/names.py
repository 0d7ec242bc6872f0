"""The names of topics and tables."""

import re
from typing import Final

from quorumlog.errors import InvalidArgument

MAX_NAME_CHARACTERS: Final = 249

_NAME = re.compile(rf"[a-zA-Z0-9._-]{{1,{MAX_NAME_CHARACTERS}}}")


def check_topic_name(name: str) -> None:
    """Raise InvalidArgument unless ``name`` is valid for a topic, and so for a directory."""
    if not _NAME.fullmatch(name) or name in (".", ".."):
        shown = name if len(name) <= MAX_NAME_CHARACTERS else name[:MAX_NAME_CHARACTERS] + "…"
        raise InvalidArgument(
            f"{shown!r} is not a valid topic name: use 1 to {MAX_NAME_CHARACTERS} of the "
            "characters a-z A-Z 0-9 . _ - (and not '.' or '..')"
        )
