"""The settings of an embedded log, and the functions that check and convert its arguments.

An *embedded* log is one that a program opens in its own process, without a node.

``quorumlog.open`` and its relatives call them before they touch the disk. Several functions import
what they need themselves: a program that uses no retention, codec or encryption then starts faster
without those modules.
"""

import os
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from quorumlog._base.runtime.system import PathArgument
from quorumlog._base.scalars import argument, convert_fields
from quorumlog.errors import ConfigError
from quorumlog.log.config import check_number, check_whole
from quorumlog.log.format.compression import CODECS, DEFAULT_LEVEL, MAX_LEVEL
from quorumlog.log.throttle import MIN_BYTES_S

if TYPE_CHECKING:
    from quorumlog.codec import Codec
    from quorumlog.embedded.coder import Coder
    from quorumlog.log.backup.key_files import KeyFiles
    from quorumlog.log.cleaning.compaction_plan import Compaction
    from quorumlog.log.segments.key_ring import KeyRing
    from quorumlog.protocol.retention import Retention


@dataclass(frozen=True, slots=True)
class Options:
    """The settings of :func:`quorumlog.open` that do not concern storage itself.

    Attributes:
        compression: ``zstd`` compresses each batch that becomes smaller. None: no compression.
        compression_level: 1 (fastest) to 22 (smallest).
        retention: the records to keep. Older segments are deleted. None: keep all records.
        compaction: keeps the newest record of each key. None: keep all records.
        housekeeping_interval_s: seconds between two runs of retention and compaction (0.01 to
            86,400). A background thread runs them, and exists only if one of the two is set.
        scrub_bytes_s: rate at which synced records are checked for corruption, in bytes per second
            (4096 or more). None: they are not checked.
    """

    compression: str | None = None
    compression_level: int = DEFAULT_LEVEL
    retention: "Retention | None" = None
    compaction: "Compaction | None" = None
    housekeeping_interval_s: float = 30.0
    scrub_bytes_s: int | None = None

    def __post_init__(self) -> None:
        convert_fields(self)
        if self.compression is not None and self.compression not in tuple(CODECS):
            raise ConfigError(
                f"compression must be {', '.join(CODECS)} or None, not {self.compression!r}"
            )
        check_whole("compression_level", self.compression_level, 1, MAX_LEVEL)
        if self.retention is not None or self.compaction is not None:
            self._check_cleaning()
        check_number("housekeeping_interval_s", self.housekeeping_interval_s, 0.01, 86_400)
        if self.scrub_bytes_s is not None:
            check_whole("scrub_bytes_s", self.scrub_bytes_s, MIN_BYTES_S, 1024**4)

    def _check_cleaning(self) -> None:
        # Not at the top: a log without these settings starts faster without their modules.
        from quorumlog.log.cleaning.compaction_plan import Compaction
        from quorumlog.protocol.retention import Retention

        if not isinstance(self.retention, Retention | None):
            raise ConfigError(f"retention must be a Retention or None, not {self.retention!r}")
        if not isinstance(self.compaction, Compaction | None):
            raise ConfigError(f"compaction must be a Compaction or None, not {self.compaction!r}")


def retention_of(
    retention: "Retention | None", age_ms: int | None, size_bytes: int | None, records: int | None
) -> "Retention | None":
    """The retention of a log, which a program gives in one of two ways: as ``retention``, or as the
    three limits that a topic has. For these, None and -1 mean no limit.

    Raises:
        ConfigError: a limit is out of range, or both ways were used.
    """
    given = {"retention_ms": age_ms, "retention_bytes": size_bytes, "retention_records": records}
    limits = {name: argument(limit) for name, limit in given.items() if limit not in (None, -1)}
    if not limits:
        return retention
    from quorumlog.protocol.retention import Retention

    for name, limit in limits.items():
        if retention is not None:
            raise ConfigError(f"retention and {name} must not both be set: remove one of them")
        check_whole(name, limit, 1, 2**63 - 1)
    age_s = limits["retention_ms"] / 1000 if "retention_ms" in limits else None
    return Retention(age_s, limits.get("retention_bytes"), limits.get("retention_records"))


def coder_of(codec: "Codec[Any] | None") -> "Coder | None":
    """The coder that applies ``codec``, or None without one. Raises ConfigError if it is not a
    codec."""
    if codec is None:
        return None
    from quorumlog.embedded.coder import Coder

    return Coder(codec)


def key_ring(keys: "KeyRing | PathArgument | None") -> "KeyRing | None":
    """The key ring. If ``keys`` is a path, it is loaded from that file. Raises ConfigError."""
    if keys is None:
        return None
    from quorumlog.log.segments.key_ring import KeyRing

    if isinstance(keys, str | os.PathLike):
        return KeyRing.load(keys)
    if not isinstance(keys, KeyRing):
        raise ConfigError(
            f"keys must be a KeyRing or the name of its file, not {type(keys).__name__}"
        )
    return keys


def key_files(
    keys: "KeyRing | PathArgument | Sequence[KeyRing | PathArgument] | None",
) -> "KeyFiles | None":
    """As :func:`key_ring`, but ``keys`` can also be a list of rings and paths. A restore needs
    that, because its logs may come from nodes with different key files."""
    from quorumlog.log.backup.key_files import KeyFiles

    files: dict[str, KeyRing] = {}
    sources = keys if isinstance(keys, list | tuple) else [keys]
    for number, source in enumerate(sources, start=1):
        ring = key_ring(source)
        if ring is None:
            continue
        name = f"key ring {number}" if ring is source else f"key file {source}"
        # The last file has the key for writing. So a file that is named twice moves to the end.
        files.pop(name, None)
        files[name] = ring
    return KeyFiles(files) if files else None
