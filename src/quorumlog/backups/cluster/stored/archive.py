"""Reads and writes the *location* of a cluster's backups: a folder, or a folder in a bucket.

The commands that take, list and restore backups make all their requests through :class:`Archive`. A
location has these objects, where GROUP is the number of a Raft group:

=========================  =====================================================================
``logs/ID/GROUP-NUMBER``   an object that the backup ID has written. It never changes
``logs/ID/pack-NUMBER``    the same, with small parts of many logs
``backups/ID.json.gz``     the manifest of a complete backup, which is written last
``completed/ID``           the manifest was written. It names incomplete copies of deleted topics
``unfinished/ID.json.gz``  how far a backup has come, so that the next one can continue there
``damaged/ID/NAME``        empty: a part was found to be damaged, so the next backup replaces it
=========================  =====================================================================

An ID begins with the time at which its backup started, so IDs sort by age.

A backup uses only objects of the one before it, and newer ones. So the oldest backup that is kept
tells which older objects are needed. Objects with other names are never changed.
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final, TypeVar

from quorumlog._base.ports import Bucket
from quorumlog._base.runtime.tasks import for_each
from quorumlog.backups.cluster.stored.manifest import (
    DAMAGED,
    Boundary,
    Manifest,
    ObjectCopy,
    ObjectList,
    Stored,
    another_backup,
    backup_of,
    decode_list,
    is_id,
    marked_by,
    time_of,
)
from quorumlog.backups.cluster.stored.repeating import repeated
from quorumlog.errors import Conflict, Corrupt, NotFound, Unavailable
from quorumlog.types import RaftGroupId

T = TypeVar("T")

COMPLETE: Final = "backups"
UNFINISHED: Final = "unfinished"
_COMPLETED: Final = "completed"
PARTS: Final = "logs"
_SUFFIX: Final = ".json.gz"


class Archive:
    """The backups in one location: their manifests, their parts, and the marks of damage.

    A request that fails is repeated for ``timeout_s``, and then raises Unavailable.

    Attributes:
        location: the path or URL, for messages.
    """

    def __init__(self, bucket: Bucket, location: str, timeout_s: float) -> None:
        self.location = location
        self._bucket = bucket
        self._timeout_s = timeout_s

    # -- manifests -----------------------------------------------------------------------------

    async def ids(self, folder: str = COMPLETE) -> list[str]:
        """Return the ids of the complete or the ``UNFINISHED`` backups, the oldest first."""
        objects = await self._retry(partial(self._bucket.list, folder))
        names = (each.name.removeprefix(f"{folder}/") for each in objects)
        ids = (name.removesuffix(_SUFFIX) for name in names if name.endswith(_SUFFIX))
        return sorted(filter(is_id, ids))

    async def load(self, backup: str, folder: str = COMPLETE) -> Manifest:
        """Read the manifest with the id ``backup``. Raises NotFound, and as
        :meth:`Manifest.decode`.
        """
        name = _name_of(folder, backup)
        try:
            data = await self._retry(partial(self._bucket.get, name))
        except FileNotFoundError:
            raise NotFound(f"{self.location} has no backup {backup}") from None
        path, advice = f"{self.location}/{name}", another_backup(self.location)
        manifest = Manifest.decode(data, path, advice)
        if manifest.id != backup:
            raise Corrupt(path, 0, f"backup {backup}", f"backup {manifest.id}", advice)
        return manifest

    async def lost(self, ids: Sequence[str]) -> dict[str, str]:
        """Return the backups whose manifests are gone although they were not dropped, each with a
        message. ``ids`` is a result of :meth:`ids` from before this call."""
        completed = await self._completed()
        lost = completed.difference(ids)
        if lost:
            lost.difference_update(await self.ids())  # they have ended meanwhile
        if ids and not completed.issuperset(ids):
            # A release before 0.5 has used the location, and may have dropped the oldest ones.
            lost = {each for each in lost if each > ids[0]}
        return {
            each: f"backup {each} is lost, because {self.location}/{_name_of(COMPLETE, each)} is "
            f"missing: put that back, or give it up by deleting {self.location}/{_COMPLETED}/{each}"
            for each in sorted(lost)
        }

    async def note_completed(self, backup: str, incomplete: Iterable[RaftGroupId]) -> None:
        """``incomplete`` are the partitions of deleted topics that may be missing records."""
        await self.write(f"{_COMPLETED}/{backup}", " ".join(map(str, sorted(incomplete))).encode())

    async def incomplete_groups(self) -> dict[str, list[RaftGroupId]]:
        """Return what :meth:`note_completed` has stored, for the backups that have any."""
        groups = {}
        for name, size_bytes in await self._retry(partial(self._bucket.list, _COMPLETED)):
            if size_bytes:
                with suppress(FileNotFoundError):  # it has just been dropped
                    words = (await self._retry(partial(self._bucket.get, name))).split()
                    numbers = [RaftGroupId(int(word)) for word in words if word.isdigit()]
                    groups[name.removeprefix(f"{_COMPLETED}/")] = numbers
        return groups

    async def _completed(self) -> set[str]:
        objects = await self._retry(partial(self._bucket.list, _COMPLETED))
        return set(filter(is_id, (each.name.removeprefix(f"{_COMPLETED}/") for each in objects)))

    async def with_copies(
        self, manifest: Manifest, earlier: Manifest | None = None, *, skips_damage: bool = False
    ) -> Manifest:
        """Read the lists of a backup, so that ``objects()`` has the copies from object storage.

        Args:
            earlier: a result of this method, whose lists need not be read again.
            skips_damage: a damaged list stays empty, instead of raising Corrupt.
        """
        known = (each for log in earlier.logs.values() for each in log.lists) if earlier else ()
        copies = {each.stored: each.copies for each in known if each.copies}

        async def read(listed: ObjectList) -> None:
            try:
                copies[listed.stored] = await self.copies_in(listed)
            except Corrupt:
                if not skips_damage:
                    raise

        lists = (each for log in manifest.logs.values() for each in log.lists)
        await for_each([each for each in lists if each.stored not in copies], read)

        def filled(listed: ObjectList) -> ObjectList:
            return listed._replace(copies=copies.get(listed.stored, ()))

        logs = {
            group: log.with_lists(map(filled, log.lists)) for group, log in manifest.logs.items()
        }
        return replace(manifest, logs=logs)

    async def copies_in(self, listed: ObjectList) -> tuple[ObjectCopy, ...]:
        """Read one list of copies. Raises Corrupt."""
        return decode_list(await self.get(listed.stored), f"{self.location}/{listed.stored.name}")

    async def save_progress(self, manifest: Manifest) -> None:
        """Store the manifest of an unfinished backup. It makes only one attempt, because a failure
        costs no more than repeated work.
        """
        await self._bucket.put(_name_of(UNFINISHED, manifest.id), manifest.encode())

    async def publish(self, manifest: Manifest, known: Sequence[str]) -> None:
        """Make the backup complete by writing its manifest.

        Not every store has locks or conditional writes. So this looks for another new backup before
        and after the write, and withdraws the manifest if there is one.

        Raises:
            Conflict: the complete backups are not only those that were ``known`` at its start. The
                other backup may delete objects that this one needs.
            Unavailable: also if the location lacks a part of the backup.
        """
        sizes = await self.sizes()
        absent = [
            each.name for each in manifest.objects() if not each.fits_into(sizes.get(each.name))
        ]
        name = _name_of(COMPLETE, manifest.id)
        expected = {*known, manifest.id}
        if expected.issuperset(await self.ids()):
            if absent:
                raise Unavailable(
                    f"the backup is discarded, because {self.location}/{absent[0]} is missing or "
                    "has another size: check that nothing deletes objects there, and try again"
                )
            await self._retry(partial(self._bucket.put, name, manifest.encode()))
            # Of two backups that end at the same time, at least one sees the other now.
            if expected.issuperset(await self.ids()):
                return
            await self._delete([name])
        raise Conflict(
            f"another backup to {self.location} has ended during this one, which is discarded: "
            "run one at a time"
        )

    async def forget_progress(self, backups: Iterable[str]) -> None:
        await self._delete(_name_of(UNFINISHED, each) for each in backups)

    # -- objects -------------------------------------------------------------------------------

    async def sizes(self) -> dict[str, int]:
        """List the objects of all backups, without the manifests, and return the size of each."""
        objects = await self._retry(partial(self._bucket.list, PARTS))
        return {name: size_bytes for name, size_bytes in objects if backup_of(name)}

    async def write(self, name: str, data: bytes) -> None:
        await self._retry(partial(self._bucket.put, name, data))

    async def put(self, name: str, data: bytes, end: Boundary) -> Stored:
        """Write a part as an object of its own, and return the reference for the manifest."""
        await self.write(name, data)
        return Stored.of(name, data, end)

    async def copy_from(self, source: Bucket, source_name: str, name: str) -> bool:
        """Copy an object inside the store. False: the store cannot do that."""
        return await self._retry(partial(self._bucket.copy_from, source, source_name, name))

    async def get(self, stored: Stored) -> bytes:
        """Read one part. Raises Corrupt if it is missing or has changed."""
        if stored.byte_position is None:
            data = await self._read(stored.name)
        else:
            data = await self._read(stored.name, stored.byte_position, stored.size_bytes)
        checked = self._checked(stored, data)
        if isinstance(checked, Corrupt):
            raise checked
        return checked

    async def get_parts(self, parts: Sequence[Stored]) -> dict[Stored, bytes | Corrupt]:
        """Read parts of one object with one request. Each result is its bytes or its damage."""
        whole = await self._read(parts[0].name)
        results = {}
        for stored in parts:
            data = whole
            if whole is not None and stored.byte_position is not None:
                data = whole[stored.byte_position : stored.byte_position + stored.size_bytes]
            results[stored] = self._checked(stored, data)
        return results

    async def _read(
        self, name: str, byte_position: int = 0, size_bytes: int | None = None
    ) -> bytes | None:
        try:
            return await self._retry(partial(self._bucket.get, name, byte_position, size_bytes))
        except FileNotFoundError:
            return None

    def _checked(self, stored: Stored, data: bytes | None) -> bytes | Corrupt:
        """Return ``data`` if it is the part ``stored``, and otherwise the error, without raising
        it. ``data`` is None if the object is missing.
        """
        got = "no such object"
        if data is not None:
            actual = Stored.of(stored.name, data, stored.end, stored.byte_position)
            if actual == stored:
                return data
            got = f"{actual.size_bytes} bytes with checksum {actual.crc:#010x}"
        expected = f"{stored.size_bytes} bytes with checksum {stored.crc:#010x}"
        path = f"{self.location}/{stored.name}"
        return Corrupt(
            path, stored.byte_position or 0, expected, got, another_backup(self.location)
        )

    async def damage_marks(self) -> list[str]:
        """``Stored.mark`` of all parts that were found to be damaged."""
        return [each.name for each in await self._retry(partial(self._bucket.list, DAMAGED))]

    async def set_damage_mark(self, stored: Stored, *, is_damaged: bool) -> None:
        """Write or remove the mark of a part. It makes only one attempt, because the caller may be
        allowed only to read.
        """
        if is_damaged:
            await self._bucket.put(stored.mark, b"")
        else:
            await self._bucket.delete(stored.mark)

    # -- dropping ------------------------------------------------------------------------------

    async def drop_before(
        self, time_ms: int, backups: Sequence[str], objects: Iterable[str]
    ) -> list[str]:
        """Delete those of ``backups`` that no restore to ``time_ms`` or later needs, and return
        their ids. Delete the ``objects`` that only they or abandoned backups have used.

        The last two backups always stay, so a wrong clock cannot leave only a new one.

        Raises:
            Corrupt: the manifest or a list of the oldest backup to keep is damaged. Nothing was
                deleted.
        """
        # Find the oldest backup to keep. A restore to a time needs a backup that had ended by then.
        # An id tells only the start, so the candidate may have ended too late.
        old = [each for each in backups[:-1] if time_of(each) <= time_ms] or backups[:1]
        oldest = await self.load(old[-1])
        if oldest.created_ms > time_ms and len(old) > 1:
            oldest = await self.load(old[-2])
        # An earlier backup may have more of a partition that was unavailable.
        while oldest.unavailable and oldest.id != backups[0]:
            oldest = await self.load(backups[backups.index(oldest.id) - 1])
        dropped = [each for each in backups if each < oldest.id]
        completed = sorted(each for each in await self._completed() if each < oldest.id)
        if any(each not in backups and time_of(each) > time_ms for each in completed):
            return []  # its manifest is lost, and its objects are needed if that is put back
        needed = {each.name for each in (await self.with_copies(oldest)).objects()}
        # A backup that ran at the same time as the oldest one does not continue it, and may use
        # other old objects.
        for later in backups[len(dropped) + 1 :]:
            manifest = await self.load(later)
            # `previous` is the newest backup that was complete when this one started.
            if manifest.previous >= oldest.id:
                break
            needed.update(each.name for each in (await self.with_copies(manifest)).objects())
        await self._delete(f"{_COMPLETED}/{each}" for each in completed)
        # The manifests before the objects, so that every backup that can be listed is complete.
        await self._delete(_name_of(COMPLETE, each) for each in dropped)

        def is_unused(name: str) -> bool:
            writer = backup_of(name)
            return bool(writer) and writer < oldest.id and name not in needed

        await self._delete(filter(is_unused, objects))
        await self._delete(mark for mark in await self.damage_marks() if is_unused(marked_by(mark)))
        return dropped

    async def _delete(self, names: Iterable[str]) -> None:
        async def delete(name: str) -> None:
            # A locked object would otherwise delay every backup.
            request = partial(self._bucket.delete, name)
            await repeated(request, self._timeout_s, repeats_refusal=False)

        await for_each(names, delete)

    async def _retry(self, request: Callable[[], Awaitable[T]]) -> T:
        return await repeated(request, self._timeout_s)


def _name_of(folder: str, backup: str) -> str:
    return f"{folder}/{backup}{_SUFFIX}"
