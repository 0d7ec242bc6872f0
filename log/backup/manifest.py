"""The *manifest* ``backup.json``, which describes a backup of files: of one log, or of a node.

Both kinds have the same format, with a :class:`CopyEntry` for each log. docs/reference/format.md
lists the fields.
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, fields
from typing import Any, Final

from quorumlog._base.ports import Disk
from quorumlog.errors import UnusableDirectory
from quorumlog.log.backup.log_copy import CopiedLog
from quorumlog.log.segments.paths import MANIFEST_NAME

FORMAT: Final = 1

_MAX_MANIFEST_BYTES: Final = 64 * 1024 * 1024


@dataclass(frozen=True, slots=True, kw_only=True)
class CopyEntry:
    """The description of the copy of one log. The names of the fields are its keys in the manifest.

    Attributes:
        end_offset: None: the entry was made from files, so there is nothing to compare them with.
        repairs: the folders that repairs had left in the source. None before release 0.5.
        committed_offset: as in ``CopiedLog``.
        point_index: the last batch that was copied before the last pass of a node's backup. None:
            there was only one pass.
    """

    start_offset: int = 0
    end_offset: int | None = None
    last_index: int
    last_term: int
    segments: int = 0
    repairs: Sequence[str] | None = None
    committed_offset: int | None = None
    point_index: int | None = None

    @staticmethod
    def of(
        copied: CopiedLog, repairs: Sequence[str], point_index: int | None = None
    ) -> "CopyEntry":
        return CopyEntry(
            start_offset=copied.start_offset,
            end_offset=copied.end_offset,
            last_index=copied.last_index,
            last_term=copied.last_term,
            segments=copied.segments,
            repairs=repairs,
            committed_offset=copied.committed_offset,
            point_index=point_index,
        )

    @property
    def offsets(self) -> range:
        """The records that the copy has to have."""
        return range(self.start_offset, self.end_offset or 0)

    def encode(self) -> dict[str, Any]:
        return {key: value for key, value in asdict(self).items() if value is not None}

    @staticmethod
    def decode(tree: Mapping[str, Any]) -> "CopyEntry":
        """Ignores the keys of later releases. Raises TypeError if a required one is missing."""
        known = (each.name for each in fields(CopyEntry))
        return CopyEntry(**{key: tree[key] for key in known if key in tree})


def read_manifest(disk: Disk, directory: str) -> dict[str, Any]:
    """The manifest of the backup in ``directory``.

    Raises:
        UnusableDirectory: it is not a backup, it is damaged, or a later release created it.
    """
    path = f"{directory}/{MANIFEST_NAME}"
    try:
        file = disk.open_readonly(path)
        try:
            manifest = json.loads(file.read_at(0, _MAX_MANIFEST_BYTES))
        finally:
            file.close()
    except OSError as error:
        raise UnusableDirectory(
            f"{directory} is not a backup ({MANIFEST_NAME}: {error.strerror or error}): choose a "
            "directory that `quorumlog backup` created"
        ) from error
    except ValueError as error:
        raise damaged(directory, error) from error
    if not isinstance(manifest, dict) or manifest.get("format") != FORMAT:
        raise UnusableDirectory(
            f"{path} was written by another release of quorumlog: use that release"
        )
    return manifest


def write_manifest(disk: Disk, directory: str, manifest: Mapping[str, Any]) -> None:
    """Write the manifest of the backup in ``directory``, durably."""
    file = disk.open(f"{directory}/{MANIFEST_NAME}", create=True)
    try:
        raw = json.dumps({"format": FORMAT, **manifest}, indent=2).encode()
        file.write_at(0, [raw])
        file.truncate(len(raw))
        file.sync()
    finally:
        file.close()
    disk.sync_directory(directory)


def damaged(directory: str, error: Exception) -> UnusableDirectory:
    """The error for a manifest that cannot be decoded."""
    return UnusableDirectory(
        f"{directory}/{MANIFEST_NAME} is damaged ({error}): use another backup"
    )
