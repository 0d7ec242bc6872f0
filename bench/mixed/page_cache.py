"""Moves the files of running nodes into the page cache, or out of it."""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO


def load(directory: Path) -> None:
    for file in _files_in(directory):
        while file.read(2**20):
            pass


def evict(directory: Path) -> None:
    """Pages that are mapped or not yet written back stay."""
    for file in _files_in(directory):
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def _files_in(directory: Path) -> Iterator[BinaryIO]:
    for folder, _, names in os.walk(directory):
        for name in names:
            # The node may have removed it meanwhile.
            with contextlib.suppress(FileNotFoundError), Path(folder, name).open("rb") as file:
                yield file
