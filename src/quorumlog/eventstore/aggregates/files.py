"""Stores the snapshots of aggregates in files, for an embedded event store with a directory.

A snapshot is the encoded state of a stream, which saves folding its events again. Its file is
``DIRECTORY/<hash of the stream>/<name>``, where the name identifies the class and the fold. A hash
names the folder, because the name of a stream can be too long for a file, or have any character.

``get`` returns None if there is no file, and empty bytes if the file cannot be decrypted. The event
store calls ``drop`` when it removes events of a stream, which deletes all snapshots of that stream.
"""

import os
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

from quorumlog._base.runtime.threads import to_thread
from quorumlog.eventstore import encryption


class SnapshotFiles:
    """The ``SnapshotStore`` (:mod:`quorumlog.eventstore.ports`) in a directory.

    Files are overwritten and not flushed, because a lost snapshot only costs time. The checksum of
    a snapshot shows if it is incomplete.
    """

    def __init__(self, directory: str, secret: bytes) -> None:
        """``secret`` is the key of a store that is encrypted at rest, or empty."""
        self._directory = Path(directory)
        self._secret = secret

    def get(self, stream: bytes, name: str) -> bytes | None:
        with suppress(FileNotFoundError):
            return encryption.unsealed(self._secret, (self._folder_of(stream) / name).read_bytes())
        return None

    def put(self, stream: bytes, name: str, data: bytes) -> None:
        for directory in (self._directory, self._folder_of(stream)):
            with suppress(FileExistsError):  # `exist_ok` would hide the OSError of a signal handler
                directory.mkdir()
        path = self._folder_of(stream) / name
        with open(path, "wb", opener=lambda path, flags: os.open(path, flags, 0o600)) as file:
            file.write(encryption.sealed(self._secret, data))

    def drop(self, stream: bytes) -> None:
        # Not `shutil.rmtree`, which can swallow the TimeoutError of a signal handler.
        folder = self._folder_of(stream)
        with suppress(FileNotFoundError):
            for name in os.listdir(folder):
                (folder / name).unlink(missing_ok=True)
            folder.rmdir()

    def _folder_of(self, stream: bytes) -> Path:
        return self._directory / sha256(stream).hexdigest()[:32]


class AsyncSnapshotFiles:
    """The ``AsyncSnapshotStore`` that calls a :class:`SnapshotFiles` in a thread."""

    def __init__(self, files: SnapshotFiles) -> None:
        self._files = files

    async def get(self, stream: bytes, name: str) -> bytes | None:
        return await to_thread(self._files.get, stream, name)

    async def put(self, stream: bytes, name: str, data: bytes) -> None:
        await to_thread(self._files.put, stream, name, data)

    async def drop(self, stream: bytes) -> None:
        await to_thread(self._files.drop, stream)
