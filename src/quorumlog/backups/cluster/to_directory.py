"""``client.backup``: copies the data behind a client into a directory that ``file:`` reads.

It is a backup of a cluster into a temporary folder, followed by its restore as one node. So it
reads through the client's connection, and needs no access to the original's files. All files are
written by the calling process, with its permissions.

1. :class:`_Copy` locks the target, and creates a draft of it under another name.
2. The backup goes to the folder ``archive`` in that draft.
3. The restore writes the files of a node beside that folder, and removes the folder.
4. The draft gets the name of the target. After an error or a cancellation, it is removed instead.
"""

import asyncio
import json
from collections.abc import Sequence
from contextlib import closing
from functools import partial
from random import SystemRandom
from typing import Final

from quorumlog._base.program_warnings import warn_of_loss
from quorumlog._base.runtime.cancellation import finish
from quorumlog._base.runtime.system import (
    PathArgument,
    SystemClock,
    SystemDisk,
    ThreadExecutor,
    real_path,
)
from quorumlog._shared.net.buckets.folder import FolderBucket
from quorumlog.backups.cluster.calls import ClusterCalls
from quorumlog.backups.cluster.restoring.node import restore_cluster
from quorumlog.backups.cluster.restoring.plan import Plan
from quorumlog.backups.cluster.restoring.point import Point
from quorumlog.backups.cluster.stored.archive import Archive
from quorumlog.backups.cluster.taking.backup import Options, copy_cluster
from quorumlog.backups.restore import RestoredNode
from quorumlog.backups.subject_key_files import omitted_key_files
from quorumlog.client.client import AsyncClient
from quorumlog.embedded.directory import typed_errors
from quorumlog.embedded.options import key_files
from quorumlog.errors import ConfigError, OwnedByNode, Unavailable, UnusableDirectory
from quorumlog.log.backup.destination import Destination
from quorumlog.log.backup.key_files import KeyFiles
from quorumlog.protocol.shared_directory import SETTINGS_NAME

_ARCHIVE: Final = "archive"
_SCHEMES: Final = ("file:", "memory:", "quorumlog://")
_THREADS: Final = 5
"""Four for the temporary folder, and one for the restore."""


async def back_up_to_directory(
    client: AsyncClient, target: PathArgument, keys: PathArgument | None, sources: Sequence[str]
) -> None:
    """Implement :meth:`AsyncClient.backup`. ``sources`` has the client's directory, if any."""
    if isinstance(target, str) and target.startswith(_SCHEMES):
        raise ConfigError(
            f"path must be the path of a new directory, such as 'copy/', not the address {target!r}"
        )
    path = real_path("path", target)
    key_path = None if keys is None else real_path("keys", keys)
    calls = ClusterCalls(client, client._request_timeout_s)
    # This gives `calls` the metadata of the cluster, and tells it whether the data is encrypted.
    await calls.describe()
    with closing(ThreadExecutor(_THREADS)) as executor, typed_errors(path):
        ring = await executor.run(partial(key_files, key_path))
        _check_can_copy(calls, ring)
        for message in await executor.run(partial(omitted_key_files, *sources)):
            warn_of_loss(message, may_raise=False)
        # The executor creates the copy even if this task is cancelled meanwhile. `finish` waits for
        # that, and puts the copy into this list, so that its lock is released.
        begun: list[_Copy] = []
        try:
            begin = partial(_Copy, path, sources, key_path, ring, executor)
            copy = await finish(executor.run(begin), begun.append)
            await finish(executor.run(copy.create_archive))
            await copy_cluster(calls, copy.archive, Options(keys=ring), SystemRandom())
            # A restore blocks on the disk, so it gets a thread with an event loop of its own.
            await finish(executor.run(lambda: asyncio.run(copy.restore())))
        finally:
            for started in begun:
                await finish(executor.run(started.end))


def _check_can_copy(calls: ClusterCalls, keys: KeyFiles | None) -> None:
    """Refuse, before anything is written, a copy that would be in clear text or lack records."""
    if calls.is_encrypted and (keys is None or not keys.active):
        raise ConfigError(
            "the data is encrypted, so its backup must be too: pass the path of a key file with an "
            "active key as `keys`"
        )
    for topic in calls.metadata.topics():
        if topic.config._is_tiered:
            raise _needs_bucket(f"topic {topic.name!r} moves")


def _needs_bucket(subject: str) -> ConfigError:
    return ConfigError(
        f"{subject} records to object storage, which a directory cannot hold: use "
        "`quorumlog cluster backup LOCATION --server ADDRESS`"
    )


class _Copy:
    """The draft of the new directory, which is locked until :meth:`end`. Its methods block."""

    def __init__(
        self,
        path: str,
        sources: Sequence[str],
        key_path: str | None,
        keys: KeyFiles | None,
        executor: ThreadExecutor,
    ) -> None:
        self._disk = SystemDisk()
        self._key_path = key_path
        self._keys = keys
        try:
            self._destination = Destination(self._disk, path, sources, replaces=False)
        except OwnedByNode as error:
            raise UnusableDirectory(
                f"{path} belongs to a store, such as an earlier backup: choose a new directory"
            ) from error
        self._draft = self._destination.path
        folder = f"{self._draft}/{_ARCHIVE}"
        # A local disk that fails is not worth waiting for.
        self.archive = Archive(FolderBucket(folder, self._disk, executor), folder, timeout_s=0)

    def create_archive(self) -> None:
        self._disk.make_directory(self.archive.location)

    async def restore(self) -> None:
        """Restore the one backup in ``archive`` as a cluster of one node, and rename the draft."""
        point = await Point.find(self.archive, self._keys)
        now_ms = SystemClock().wall_ms()
        plan = Plan.new(point.last.id, time_ms=0, restore_ms=now_ms, nodes=1, rng=SystemRandom())
        await restore_cluster(
            point,
            plan,
            self._disk,
            self._destination,
            self._keys,
            on_end=self._complete,
            is_backup=True,
        )

    def end(self) -> None:
        """Remove the directory if it is not complete."""
        self._destination.__exit__()

    def _complete(self, restored: RestoredNode) -> None:
        """Check the result, remove the backup, and name the key file in the settings of the copy.
        The restore calls this just before the draft gets its name.
        """
        if restored.needed_folders:
            # A topic that uploads no more has passed `_check_can_copy`, but still has objects.
            raise _needs_bucket("a topic has moved")
        if not restored.is_consistent or restored.left_out:
            raise Unavailable(
                f"no backup was made, because the copy is not consistent: try again "
                f"({'; '.join(restored.notes)})"
            )
        self._disk.remove_directory(f"{self._draft}/{_ARCHIVE}")
        if self._key_path is not None:
            with closing(self._disk.open(f"{self._draft}/{SETTINGS_NAME}", create=True)) as file:
                quoted = json.dumps(self._key_path, ensure_ascii=False)
                file.write_at(0, [f"keys = {quoted}\n".encode()])
                file.sync()
