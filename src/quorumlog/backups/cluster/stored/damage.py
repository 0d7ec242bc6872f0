"""Finds the damaged objects of backups, so that the next backup replaces them.

New backups use the objects of old ones, possibly for years. So each backup reads a share of them
again, and ``--verify`` reads all. Both leave a mark in the location for what they find.

The *mark* of a part is an empty object whose name says that the part is damaged. The next backup
copies the batches of a marked part again, and a restore to a time prefers backups without one.
"""

import zlib
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from quorumlog._base.runtime.tasks import for_each
from quorumlog.backups.cluster.stored.archive import Archive
from quorumlog.backups.cluster.stored.manifest import Manifest, Stored
from quorumlog.errors import Corrupt, QuorumlogError

CYCLE_MS: Final = 30 * 86_400_000
"""The backups that are taken within these 30 days together read every object at least once."""

MIN_OBJECTS: Final = 32
MIN_BYTES: Final = 16 * 1024 * 1024
"""If few objects are due, a backup reads further ones until it has reached one of these two limits.
So a small location is checked wholly every time."""


class DamageSearch:
    """A search for damaged parts during one command: the marks at its start, and what it has read
    since.

    Attributes:
        unmarked: why a mark could not be written or removed, or empty. After such a failure, the
            search changes no further mark.
    """

    def __init__(self, archive: Archive, marks: Iterable[str]) -> None:
        self.unmarked = ""
        self._archive = archive
        self._marks = set(marks)
        self._results: dict[Stored, str] = {}
        """For each part that was read: its damage, or empty."""

    @staticmethod
    async def begin(archive: Archive) -> "DamageSearch":
        """Load the marks that earlier commands have left."""
        return DamageSearch(archive, await archive.damage_marks())

    @property
    def has_marks(self) -> bool:
        return bool(self._marks)

    def known_damage(self, manifest: Manifest) -> dict[Stored, str]:
        """Return the parts of a backup that this search or an earlier one has found damaged, each
        with a message. It makes no request.
        """
        damaged = {}
        for stored in manifest.objects():
            damage = self._results.get(stored)
            if damage is None and stored.mark in self._marks:
                damage = f"{self._archive.location}/{stored.name} was found to be damaged"
            if damage:
                damaged[stored] = damage
        return damaged

    def compare(self, manifest: Manifest, sizes: Mapping[str, int]) -> None:
        """Find the parts of a backup that do not fit ``sizes``, the listing of the location. It
        makes no request, and so leaves no mark."""
        for stored in manifest.objects():
            if not stored.fits_into(sizes.get(stored.name)):
                self._results[stored] = self._is_absent(stored)

    def _is_absent(self, stored: Stored) -> str:
        return f"{self._archive.location}/{stored.name} is missing, or has another size"

    async def verify(self, manifest: Manifest) -> None:
        """Read all objects of a backup. Call this for the backups in their order: an object is
        read only once as long as consecutive backups use it.

        Damage raises no error, here and in :meth:`check_share`. The caller gets the results from
        :meth:`known_damage`.
        """
        used = list(manifest.objects())
        self._results = {each: self._results[each] for each in used if each in self._results}
        unread = _by_object(each for each in used if each not in self._results)
        await for_each(unread.values(), self._read)

    async def check_share(self, base: Manifest, sizes: Mapping[str, int], now_ms: int) -> None:
        """Do the share of the checks that falls to one backup, which continues ``base``.

        It compares all parts of ``base`` with ``sizes``, the listing of the location, which costs
        no request. Then it reads the objects whose turn has come since ``base`` was taken.

        Raises:
            QuorumlogError: an object cannot be read, which says nothing about its content.
        """
        present = []
        for stored in base.objects():
            if stored.fits_into(sizes.get(stored.name)):
                present.append(stored)
            else:
                await self._record(stored, self._is_absent(stored))
        objects = _by_object(present)
        due = _due({name: sizes[name] for name in objects}, base.started_ms, now_ms)
        await for_each((objects[name] for name in due), self._read)

    async def _read(self, parts: Sequence[Stored]) -> None:
        for stored, data in (await self._archive.get_parts(parts)).items():
            await self._record(stored, data.damage if isinstance(data, Corrupt) else "")

    async def _record(self, stored: Stored, damage: str) -> None:
        """Note the result for one part, and write or remove its mark. Empty ``damage``: it is
        intact.
        """
        self._results[stored] = damage
        is_marked = stored.mark in self._marks
        if bool(damage) == is_marked or self.unmarked:
            return
        # A marked part can be intact again, if the operator has restored an earlier version of the
        # object. The request fails if the operator may only read the location.
        try:
            await self._archive.set_damage_mark(stored, is_damaged=bool(damage))
        except QuorumlogError as error:
            self.unmarked = str(error)


def _by_object(parts: Iterable[Stored]) -> dict[str, list[Stored]]:
    objects = defaultdict[str, list[Stored]](list)
    for stored in parts:
        objects[stored.name].append(stored)
    return objects


def _due(sizes: Mapping[str, int], since_ms: int, now_ms: int) -> list[str]:
    """The objects whose turn is between the two times, and the next ones up to the minimum.

    The name of an object gives it a fixed time in the cycle. So nothing has to be remembered, and
    new objects do not delay the turn of old ones.
    """

    def wait_ms(name: str) -> int:
        # The checksum of the name, scaled from 32 bits to the length of the cycle.
        turn_ms = zlib.crc32(name.encode()) * CYCLE_MS >> 32
        return (turn_ms - since_ms) % CYCLE_MS

    due: list[str] = []
    size_bytes = 0
    for name in sorted(sizes, key=wait_ms):
        has_minimum = len(due) >= MIN_OBJECTS or size_bytes >= MIN_BYTES
        if has_minimum and wait_ms(name) >= now_ms - since_ms:
            break
        due.append(name)
        size_bytes += sizes[name]
    return due
