"""Decides how far ``--keep`` may drop old backups without losing the last good copy.

Backups are dropped from the oldest one on. So one that has to stay keeps all later ones too. It
stays if it has records that the new backup lacks, or if it is intact while the backup that would be
the oldest one is not.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from quorumlog.backups.cluster.stored.archive import Archive
from quorumlog.backups.cluster.stored.damage import DamageSearch
from quorumlog.backups.cluster.stored.manifest import LogEntry, Manifest, Offsets, holes_in, time_of
from quorumlog.errors import Corrupt, NotFound
from quorumlog.types import RaftGroupId

_NO_END: Final = 1 << 64


@dataclass(frozen=True, slots=True)
class Limit:
    """The backups from ``time_ms`` on stay. ``note`` says why that is earlier than was asked."""

    time_ms: int
    note: str = ""


async def find_limit(
    archive: Archive,
    earlier: Sequence[str],
    new: Manifest,
    unfinished: Collection[RaftGroupId],
    time_ms: int,
    sizes: Mapping[str, int],
) -> Limit:
    """Return the time for :meth:`Archive.drop_before`, which is ``time_ms`` at the latest.

    Args:
        earlier: the ids of the backups before ``new``.
        unfinished: the logs of which ``new`` may lack the end.
        sizes: the listing of the location.
    """
    old = [each for each in earlier if time_of(each) <= time_ms]
    if len(old) < 2:
        return Limit(time_ms)  # none is dropped
    search = await DamageSearch.begin(archive)

    async def is_intact(manifest: Manifest | None) -> bool:
        if manifest is None:
            return False
        whole = await archive.with_copies(manifest, skips_damage=True)
        search.compare(whole, sizes)
        return not search.known_damage(whole)

    gaps = _gaps_in(new, unfinished)
    is_last_intact = await is_intact(await _load(archive, old[-1]))
    if is_last_intact and not gaps:
        return Limit(time_ms)
    for backup in old[:-1]:
        manifest = await _load(archive, backup)
        if manifest is None:
            continue
        if any(_has_some(manifest.logs.get(group), lacking) for group, lacking in gaps.items()):
            reason = "it has records that this one lacks"
        elif not is_last_intact and await is_intact(manifest):
            reason = f"backup {old[-1]} is damaged"
        else:
            continue
        note = f"backup {backup} and the later ones were not dropped, because {reason}"
        return Limit(min(manifest.created_ms, time_ms), note)
    return Limit(time_ms)


async def _load(archive: Archive, backup: str) -> Manifest | None:
    try:
        return await archive.load(backup)
    except (Corrupt, NotFound):
        return None


def _gaps_in(
    manifest: Manifest, unfinished: Collection[RaftGroupId]
) -> dict[RaftGroupId, list[Offsets]]:
    """The offsets that a backup lacks or may lack, by partition."""
    gaps = {
        group: list(entry.uploaded.lacking)
        for group, entry in manifest.logs.items()
        if entry.uploaded is not None and entry.uploaded.lacking
    }
    for group in unfinished:
        end_offset = manifest.logs[group].end.next_offset if group in manifest.logs else 0
        gaps.setdefault(group, []).append(Offsets(end_offset, _NO_END))
    return gaps


def _has_some(entry: LogEntry | None, wanted: Sequence[Offsets]) -> bool:
    """Whether the copy of a log has any of the ``wanted`` offsets."""
    if entry is None:
        return False
    start_offset = entry.uploaded.start_offset if entry.uploaded else entry.start.next_offset
    whole = Offsets(start_offset, entry.end.next_offset)
    present = holes_in(whole, entry.uploaded.lacking if entry.uploaded else ())
    return any(each.overlaps(other) for each in present for other in wanted)
