"""Makes the directory of a backup or a restore no more readable than what it is copied from."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from quorumlog._base.ports import Disk
from quorumlog._base.runtime.logger import get_logger
from quorumlog.protocol.shared_directory import GROUPS_NAME

_DATA_FOLDERS: Final = (GROUPS_NAME, "logs")
"""They have the records of a node, and of the backups of a cluster."""
_DATA_SUFFIXES: Final = (".log", ".used")
"""Of the segments of a log, and of the files beside embedded tables."""

_log = get_logger(__name__)


def keep_private(disk: Disk, directory: str, originals: Sequence[str]) -> None:
    """Close ``directory`` to the users who cannot read the data in each of the ``originals``.

    Without an original that exists, the data comes from a network or from memory, and only the
    owner keeps access. A file system that has no modes causes a warning.
    """
    models = []
    for original in originals:
        models.append(original)
        # A private umask leaves a directory that existed before open, and closes its contents.
        with suppress(OSError):  # the copy reports it
            names = disk.list_directory(original)
            data = [it for it in names if it in _DATA_FOLDERS or it.endswith(_DATA_SUFFIXES)]
            models += (f"{original}/{name}" for name in data[:1])
    try:
        disk.restrict_access(directory, models)
    except OSError as error:
        _log.warning("copy_may_be_public", directory=directory, error=str(error))
