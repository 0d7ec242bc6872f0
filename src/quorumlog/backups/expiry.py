"""Finds the restored topics with records that have passed their age limits.

Records keep their append times, so they age while they are in a backup. A restored cluster counts
their age from the restore (``cleaning/partition_ages.py``), and the restore says when the limits
apply again. With ``--keep-expired`` it turns those limits off instead. A running cluster cannot
tell a restored topic from others, so the restore of one topic requires that flag.

Limits of size delete no more than they did in the original, and the times to live of
tables continue from the backup (``tables/restoring.py``).
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final

from quorumlog._base.ports import Disk
from quorumlog._base.quoting import command_line
from quorumlog.backups.uploads import find_uploads
from quorumlog.errors import ConfigError
from quorumlog.log.format.batch import Kind
from quorumlog.log.inspection.dump import DumpedBatch, dump
from quorumlog.protocol.topic_config import COMPACT, UNSET, TopicConfig
from quorumlog.server.metadata import snapshot as metadata_snapshot
from quorumlog.server.metadata.model import Topic
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.partition.bucket.catalog import Catalog

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing

NO_RECORDS: Final = 1 << 63
"""The time of the oldest record of an empty partition."""


@dataclass(frozen=True, slots=True)
class Expiry:
    """The age limits of one topic that have passed at ``now_ms``."""

    topic: Topic
    now_ms: int
    of_records: bool
    of_tombstones: bool

    @property
    def topic_without_limits(self) -> Topic:
        config = self.topic.config
        if self.of_records:
            config = replace(config, retention_ms=UNSET)
        if self.of_tombstones:
            config = replace(config, tombstone_retention_ms=UNSET)
        return replace(self.topic, config=config)

    def text(self, name: str, *, is_kept: bool) -> str:
        """Return the line for the operator. ``name`` is the name of the restored topic."""
        config = self.topic.config
        effects, flags = [], []
        if self.of_records:
            time = self._time_after(config.retention_ms)
            effects.append(f"retention keeps its restored records at least until {time}")
            flags += ["--retention-ms", str(config.retention_ms)]
        if self.of_tombstones:
            time = self._time_after(config.tombstone_retention_ms)
            effects.append(f"compaction keeps its restored tombstones at least until {time}")
            flags += ["--tombstone-retention-ms", str(config.tombstone_retention_ms)]
        if is_kept:
            command = command_line("quorumlog topic alter {}", name, options=flags)
            return f"{name}: has no age limit, and keeps expired records until you run `{command}`"
        return f"{name}: {' and '.join(effects)}"

    def refusal(self) -> ConfigError:
        """Return the error for the restore of this one topic into a running cluster."""
        lost = "retention would delete its expired records"
        if not self.of_records:
            lost = "compaction could remove its expired tombstones"
        return ConfigError(
            f"{self.topic.name} was not restored, because {lost} at once: add --keep-expired, "
            "which turns that limit off and prints the command that sets it again"
        )

    def _time_after(self, age_ms: int) -> str:
        time = datetime.fromtimestamp((self.now_ms + age_ms) // 1000, UTC)
        return f"{time:%Y-%m-%dT%H:%M:%SZ}"


def expiry_of(topic: Topic, oldest_ms: int, backup_ms: int, now_ms: int) -> Expiry | None:
    """Return the limits of ``topic`` that have passed, if any. ``oldest_ms`` is the time of its
    oldest record, and matters only with ``retention_ms``."""
    config = topic.config
    of_records = config.retention_ms != UNSET and now_ms - oldest_ms > config.retention_ms
    of_tombstones = _loses_tombstones(config) and now_ms - backup_ms > config.tombstone_retention_ms
    return Expiry(topic, now_ms, of_records, of_tombstones) if of_records or of_tombstones else None


def _loses_tombstones(config: TopicConfig) -> bool:
    # The readers of a table get an error if they have missed a deletion.
    is_compacted = config.cleanup == COMPACT and not config.table
    return is_compacted and config.tombstone_retention_ms > 0


def without_limits(metadata: MetadataState, expiries: Sequence[Expiry]) -> MetadataState:
    """Return a copy of ``metadata`` in which the limits of the ``expiries`` are off."""
    changed = {each.topic.name: each.topic_without_limits for each in expiries}
    contents = metadata_snapshot.decode(metadata.snapshot())
    topics = tuple(changed.get(topic.name, topic) for topic in contents.topics)
    result = MetadataState()
    result.restore(metadata_snapshot.encode(replace(contents, topics=topics)))
    return result


def oldest_in_catalog(catalog: Catalog | None) -> int:
    """The time of the oldest object. 0 if it is only in a page of the bucket, and so may be any."""
    if catalog is None or not catalog.has_records:
        return NO_RECORDS
    return 0 if len(catalog.pages) > 1 else catalog.recent[0].last_timestamp_ms


def oldest_in_files(disk: Disk, directory: str, keys: "KeyRing | None") -> int:
    """The time of the oldest record of the replica in ``directory``. Blocks."""
    uploads = find_uploads(disk, directory, keys)
    if uploads.catalog is not None and uploads.catalog.has_records:
        return oldest_in_catalog(uploads.catalog)
    for item in dump(disk, directory, uploads.explained_to, keys):
        if isinstance(item, DumpedBatch) and item.stored.header.kind is Kind.RECORDS:
            return item.stored.header.timestamp_ms
    return NO_RECORDS
