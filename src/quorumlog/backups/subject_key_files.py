"""Finds the files of subject keys in a directory that is backed up.

No backup copies them, or forgotten subjects could be read in it. But a user who keeps such a file
beside the data may believe that the backup has it.
"""

import os
from collections.abc import Iterator
from typing import Final

from quorumlog.log.segments.disk_errors import IgnoredOSErrors
from quorumlog.protocol.shared_directory import GROUPS_NAME

_MIN_PAGE_BYTES: Final = 512
"""The size of a SQLite file is a multiple of this, which rules out locks, sockets and pipes."""


def omitted_key_files(*directories: str) -> list[str]:
    """Return a warning for each such file in these absolute paths. Blocks."""
    from quorumlog.eventstore.subject_keys import is_key_file

    return [
        f"the backup omits the subject keys in {path}, and its events with a subject cannot be "
        "read without them: move that file out of the directory, and back it up separately"
        for directory in directories
        for path in _possible_databases(directory)
        if is_key_file(path)
    ]


def _possible_databases(directory: str) -> Iterator[str]:
    for parent, folders, names in os.walk(directory):
        folders[:] = [name for name in folders if name not in (GROUPS_NAME, "key-indexes")]
        for name in names:
            path, size_bytes = os.path.join(parent, name), 0
            with IgnoredOSErrors():
                size_bytes = os.path.getsize(path)
            if size_bytes and size_bytes % _MIN_PAGE_BYTES == 0:
                yield path
