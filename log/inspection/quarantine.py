"""The quarantine of a repair: a directory for data that the repair removes or overwrites.

The directory ``removed-<UTC time>`` is next to the segments. Its ``manifest.jsonl`` has one JSON
object per line: ``file`` is the name in the directory, ``from``, ``position`` and ``size_bytes``
say where the bytes were, and ``why`` is the reason. All of it is on stable storage before the
repair changes anything.
"""

import json
from contextlib import suppress
from typing import Final

from quorumlog._base.ports import Disk, File
from quorumlog.log.inspection.inventory import quarantine_name
from quorumlog.log.inspection.survey import SafeReader

_COPY_BYTES: Final = 1024 * 1024
_MANIFEST: Final = "manifest.jsonl"


class Quarantine:
    """The directory is created when the first file is quarantined.

    Attributes:
        path: of the directory.
    """

    def __init__(self, disk: Disk, directory: str, now_ms: int) -> None:
        """``now_ms`` determines its name: milliseconds since the Unix epoch."""
        base = f"{directory}/{quarantine_name(now_ms)}"
        self.path = base
        number = 1
        while disk.exists(self.path):
            number += 1
            self.path = f"{base}-{number}"
        self._disk = disk
        self._directory = directory
        self._lines: list[str] = []

    @property
    def is_used(self) -> bool:
        return bool(self._lines)

    def copy(self, path: str, byte_position: int, end: int | None, why: str) -> None:
        """Copy the bytes ``[byte_position, end)`` of the file at ``path``, durably.

        Unreadable bytes are copied as zeros. A missing file is ignored. If the copy fails, only its
        line in the manifest remains.

        Raises:
            OSError
        """
        try:
            source = self._disk.open_readonly(path)
        except FileNotFoundError:
            return
        try:
            size_bytes = source.size_bytes()
            end = size_bytes if end is None else min(end, size_bytes)
            is_whole = byte_position == 0 and end == size_bytes
            name = _name_of(path) if is_whole else f"{_name_of(path)}.{byte_position}"
            name = self._free_name(name)
            self._note(name, path, byte_position, end - byte_position, why)
            target_path = f"{self.path}/{name}"
            target = self._disk.open(target_path, create=True)
            try:
                _copy(SafeReader(source, lambda size_bytes: None), target, byte_position, end)
                target.sync()
            except OSError:
                # The disk is probably full, and a partial copy would only take the space of the
                # next one.
                with suppress(OSError):
                    self._disk.remove(target_path)
                raise
            finally:
                target.close()
            self._disk.sync_directory(self.path)
        finally:
            source.close()

    def move(self, path: str, why: str) -> None:
        """Move the whole file at ``path`` here, durably. A missing file is ignored.

        Raises:
            OSError
        """
        if not self._disk.exists(path):
            return
        name = self._free_name(_name_of(path))
        self._note(name, path, 0, None, why)
        self._disk.rename(path, f"{self.path}/{name}")
        self._disk.sync_directory(self.path)
        self._disk.sync_directory(self._directory)

    def _free_name(self, name: str) -> str:
        number, free = 1, name
        while self._disk.exists(f"{self.path}/{free}"):
            number += 1
            free = f"{name}-{number}"
        return free

    def _note(
        self, name: str, path: str, byte_position: int, size_bytes: int | None, why: str
    ) -> None:
        """Add a line to the manifest before the data is copied or moved. Durable on return."""
        self._disk.make_directory(self.path)
        line = {"file": name, "from": path, "position": byte_position}
        self._lines.append(json.dumps({**line, "size_bytes": size_bytes, "why": why}) + "\n")
        file = self._disk.open(f"{self.path}/{_MANIFEST}", create=True)
        try:
            file.write_at(0, ["".join(self._lines).encode()])
            file.sync()
        finally:
            file.close()
        self._disk.sync_directory(self.path)


def _name_of(path: str) -> str:
    return path.rpartition("/")[2]


def _copy(reader: SafeReader, target: File, byte_position: int, end: int) -> None:
    start = byte_position
    while byte_position < end:
        data = reader.read_at(byte_position, min(_COPY_BYTES, end - byte_position))
        if not data:
            return
        target.write_at(byte_position - start, [data])
        byte_position += len(data)
