"""The settings of a topic, and the checks of their values."""

from collections.abc import Container, Iterable, Mapping
from dataclasses import dataclass, fields, replace
from functools import lru_cache
from typing import Any, Final

from google.protobuf.message import Message

from quorumlog.errors import InvalidArgument
from quorumlog.protocol import table_limits as limits
from quorumlog.protocol.retention import Retention
from quorumlog.types import COMPRESSION_METHODS

FSYNC_MODES: Final = ("always", "interval")

DELETE: Final = "delete"
COMPACT: Final = "compact"
SCAVENGE: Final = "scavenge"
CLEANUP_POLICIES: Final = (DELETE, COMPACT, SCAVENGE)
RETENTION_LIMITS: Final = ("retention_ms", "retention_bytes", "retention_records")

AS_PRODUCED: Final = "producer"
COMPRESSIONS: Final = (AS_PRODUCED, *COMPRESSION_METHODS)

UNSET: Final = -1
"""For a limit: there is none. For ``segment_bytes``: the setting of the node."""

_DAY_MS: Final = 86_400_000
MAX_RETENTION_MS: Final = 1000 * 366 * _DAY_MS
MIN_SEGMENT_BYTES: Final = 64 * 1024
MAX_SEGMENT_BYTES: Final = 2 << 30
_MAX_COUNT: Final = 2**63 - 1
MAX_KAFKA_SETTINGS_BYTES: Final = 3072
"""Of the names and values of one topic. All of Kafka's settings, with the longest numbers, fit."""

_BOUNDS: Final = {
    "retention_ms": (1, MAX_RETENTION_MS, "no limit"),
    # The limit includes the headers of the files: a smaller value would delete everything.
    "retention_bytes": (MIN_SEGMENT_BYTES, _MAX_COUNT, "no limit"),
    "retention_records": (1, _MAX_COUNT, "no limit"),
    "local_retention_ms": (1, MAX_RETENTION_MS, "no limit"),
    "local_retention_bytes": (MIN_SEGMENT_BYTES, _MAX_COUNT, "no limit"),
    "segment_bytes": (MIN_SEGMENT_BYTES, MAX_SEGMENT_BYTES, "the setting of the nodes"),
    "min_compaction_lag_ms": (0, MAX_RETENTION_MS, "no minimum"),
    "max_compaction_lag_ms": (0, MAX_RETENTION_MS, "no limit"),
    "tombstone_retention_ms": (0, MAX_RETENTION_MS, "keeping all tombstones"),
    "max_tombstone_retention_ms": (0, MAX_RETENTION_MS, "no limit"),
}
"""The lowest and the highest value of each number in :class:`TopicConfig`, and what ``UNSET``
means."""


@dataclass(frozen=True, slots=True)
class TopicConfig:
    """The settings of a topic, such as its retention. Pass it as ``config`` to
    ``client.create_topic`` or ``client.alter_topic``. It applies to each of its partitions.

    A segment is deleted as soon as it exceeds one of the three retention limits, with every
    value of ``cleanup``.

    Attributes:
        fsync: ``always``: an acknowledged record is on the disks of a majority. ``interval``: it is
            in the memory of a majority, and on disk within a second.
        retention_ms: keep the records of this time, in milliseconds; -1: no limit.
        retention_bytes: keep this size of the newest segments; -1: no limit.
        retention_records: keep at least this number of the newest records; -1: no limit.
        segment_bytes: the size of a segment, the unit of deletion; -1: the setting of the nodes.
        key_index: keep an index of the keys, with versions.
        cleanup: ``delete``: only retention deletes records. ``compact``: also remove each record
            whose key has a newer one. ``scavenge``: also remove the records that a tombstone or
            ``truncate_key`` has deleted, and keep all others. It is for event stores, needs
            ``key_index``, and cannot be changed again.
        min_compaction_lag_ms: do not compact records that are younger than this. A repeated
            ``append_keyed`` is recognized only as long as its records exist.
        max_compaction_lag_ms: compact a partition when a record has waited this long, even if there
            is little to remove or the partition is idle; -1: no limit.
        tombstone_retention_ms: keep a tombstone for this time after all replicas have removed the
            older records of its key; -1: forever.
        max_tombstone_retention_ms: remove it after this time, even if a checkpoint, consumer group
            or queue has not passed it. The default, exactly seven days, is no such limit: the
            leader then only logs who is behind. -1: no limit, and no log event.
        table: the topic is a table: only ``client.table`` and its locks write to it. A table has
            one partition, is compacted, and has no retention limit. It cannot be turned off.
        protected: the topic cannot be deleted, also not with ``force``.
        local_retention_ms: keep the records of this time on the disks of the nodes, and move older
            ones to object storage; -1: no limit.
        local_retention_bytes: the same for this size of the newest segments; -1: no limit.
        compression: ``producer``: store batches as they arrive. ``uncompressed``, ``gzip``,
            ``snappy``, ``lz4`` or ``zstd``: the leader converts each new batch to that.
        loss_guard: locks, fenced writes and transactions across partitions raise
            ``UnreviewedLoss``. A recovery that may lose records turns it on. To turn it off, pass
            ``{"loss_guard": False}``: a whole ``TopicConfig`` leaves it on.
    """

    fsync: str = "always"
    retention_ms: int = UNSET
    retention_bytes: int = UNSET
    retention_records: int = UNSET
    segment_bytes: int = UNSET
    key_index: bool = False
    cleanup: str = DELETE
    min_compaction_lag_ms: int = 60_000
    max_compaction_lag_ms: int = _DAY_MS
    tombstone_retention_ms: int = _DAY_MS
    max_tombstone_retention_ms: int = 7 * _DAY_MS
    table: bool = False
    protected: bool = False
    local_retention_ms: int = UNSET
    local_retention_bytes: int = UNSET
    compression: str = AS_PRODUCED
    loss_guard: bool = False

    @staticmethod
    def _of_new_topic(message: Message) -> "TopicConfig":
        """The defaults, with the fields that are set in ``message``. Tables have other defaults."""
        config = TopicConfig()._changed_by(message)
        return TopicConfig()._as_table()._changed_by(message) if config.table else config

    def _as_table(self) -> "TopicConfig":
        """This configuration with the defaults of tables."""
        return replace(
            self,
            segment_bytes=limits.SEGMENT_BYTES,
            cleanup=COMPACT,
            min_compaction_lag_ms=limits.MIN_COMPACTION_LAG_MS,
            table=True,
        )

    @property
    def retention(self) -> Retention:
        return _retention_of(self.retention_ms, self.retention_bytes, self.retention_records)

    @property
    def _can_hold_events(self) -> bool:
        return self.key_index and self.cleanup != COMPACT

    @property
    def _is_tiered(self) -> bool:
        return self.local_retention_ms != UNSET or self.local_retention_bytes != UNSET

    @property
    def _local_retention(self) -> Retention:
        return _retention_of(self.local_retention_ms, self.local_retention_bytes, UNSET)

    def _changed_by(self, message: Message) -> "TopicConfig":
        """This configuration with the fields that are set in ``message``, a TopicConfig message of
        the metadata or of the API."""
        named = {each.name: value for each, value in message.ListFields()}
        return replace(
            self, **{each.name: named[each.name] for each in _FIELDS if each.name in named}
        )


# Appends ask for the limits every few KiB, and checking a new Retention takes longer than they do.
@lru_cache(maxsize=256)
def _retention_of(age_ms: int, size_bytes: int, records: int) -> Retention:
    return Retention(
        age_s=None if age_ms == UNSET else age_ms / 1000,
        bytes=None if size_bytes == UNSET else size_bytes,
        records=None if records == UNSET else records,
    )


_FIELDS: Final = fields(TopicConfig)


def check_topic_config(message: Any) -> None:
    """Raise InvalidArgument if a field that is set in a TopicConfig message is invalid."""
    if message.fsync and message.fsync not in FSYNC_MODES:
        raise InvalidArgument(f"fsync must be {' or '.join(FSYNC_MODES)}, not {message.fsync!r}")
    if message.cleanup and message.cleanup not in CLEANUP_POLICIES:
        raise InvalidArgument(
            f"cleanup must be delete, compact or scavenge, not {message.cleanup!r}; the retention "
            "limits apply with each of them"
        )
    if message.compression and message.compression not in COMPRESSIONS:
        raise InvalidArgument(
            f"compression must be one of {', '.join(COMPRESSIONS)}, not {message.compression!r}"
        )
    _check_kafka_edits(message.kafka_settings)
    for name, (lowest, highest, otherwise) in _BOUNDS.items():
        value = getattr(message, name)
        if message.HasField(name) and value != UNSET and not lowest <= value <= highest:
            raise InvalidArgument(
                f"{name} must be {lowest} to {highest}, or {UNSET} for {otherwise}, not {value}"
            )


PROMISES: Final = (
    "fsync",
    *RETENTION_LIMITS,
    "cleanup",
    "min_compaction_lag_ms",
    "tombstone_retention_ms",
    "key_index",
    "table",
    "protected",
)
"""The settings that decide which records a program gets. The others only tune the storage."""

_STRONGEST: Final = {"fsync": "always", "key_index": True, "protected": True}

ORIGINAL: Final = "quorumlog.original"
"""Among a topic's Kafka settings, this name says that the topic remembers the promises with which
it was created. ``quorumlog.original.NAME`` has each that was not the default, and is empty once
that setting was altered. No release shows unknown names to Kafka clients."""


def creation_marks(settings: Message) -> list[str]:
    """Return the edits with which a new topic remembers the promises in a TopicConfig message."""
    config, defaults = TopicConfig._of_new_topic(settings), TopicConfig()
    given = [name for name in PROMISES if getattr(config, name) != getattr(defaults, name)]
    return [f"{ORIGINAL}=", *(f"{ORIGINAL}.{name}={getattr(config, name)}" for name in given)]


def alteration_marks(names: Container[str]) -> list[str]:
    """Return the edits with which a topic forgets the original values of these settings."""
    return [f"{ORIGINAL}.{name}=" for name in PROMISES if name in names]


def contradictions(stated: Message, actual: Any) -> list[str]:
    """Describe the promises in ``stated`` that a topic has certainly never kept. Both are
    TopicConfig messages, and ``actual`` is that of the topic."""
    marks = with_kafka_edits({}, actual.kafka_settings)
    if ORIGINAL not in marks:
        return []  # an operator may have altered any of them
    config, defaults = TopicConfig()._changed_by(actual), TopicConfig()
    found = []
    for setting, wanted in stated.ListFields():
        if (name := setting.name) in PROMISES:
            value = getattr(config, name)
            original = marks.get(f"{ORIGINAL}.{name}", str(getattr(defaults, name)))
            # A node of release 0.8 alters a setting without a mark.
            if str(value) == original and value not in (wanted, _STRONGEST.get(name)):
                found.append(f"{name}={value!r} instead of {wanted!r}")
    return found


def check_cleanup(before: TopicConfig, after: TopicConfig) -> None:
    """Raise InvalidArgument unless a topic's settings can change from ``before`` to ``after``."""
    if before.cleanup == SCAVENGE and after.cleanup != SCAVENGE:
        raise InvalidArgument(
            f"cleanup cannot be changed from scavenge to {after.cleanup}: to pause it, set a long "
            "min_compaction_lag_ms"
        )
    if after.cleanup == SCAVENGE and not after.key_index:
        raise InvalidArgument("cleanup scavenge needs the key index: set key_index too")
    if after.cleanup == COMPACT and after._is_tiered:
        raise InvalidArgument(
            "a topic with cleanup compact cannot move records to object storage, where they would "
            "not be compacted: use one topic with cleanup compact and no local retention, and "
            "another one for the history"
        )


def check_table(config: TopicConfig, partitions: int) -> None:
    """Raise InvalidArgument if the topic is a table, and cannot have these settings."""
    if not config.table:
        return
    if partitions != 1:
        raise InvalidArgument(
            f"a table must have 1 partition, not {partitions}: use several tables"
        )
    if config.cleanup != COMPACT or config.retention != TopicConfig().retention:
        raise InvalidArgument(
            "a table must have cleanup compact and no retention limit: give its keys a time to live"
        )
    if config.compression != AS_PRODUCED:
        raise InvalidArgument(
            f"a table cannot have compression {config.compression}: set it to {AS_PRODUCED}"
        )


# -- the settings as Kafka's clients have given them -----------------------------------------------
# The metadata keeps their names and texts beside the TopicConfig, and knows nothing of their
# meaning. Messages carry them as *edits*: "name=value" sets one, and "name" removes it. So a change
# keeps the settings that it does not name.


def kafka_edits_between(before: Mapping[str, str], after: Mapping[str, str]) -> list[str]:
    """Return the edits that turn ``before`` into ``after``."""
    removed = [name for name in before if name not in after]
    changed = [f"{name}={value}" for name, value in after.items() if before.get(name) != value]
    return sorted(removed + changed)


def with_kafka_edits(settings: Mapping[str, str], edits: Iterable[str]) -> dict[str, str]:
    """Return a copy of ``settings`` with the ``edits``. Raises InvalidArgument if that is too
    large, or if a setting has no name."""
    result = dict(settings)
    for edit in edits:
        name, has_value, value = edit.partition("=")
        if not name:
            raise InvalidArgument(f"kafka_settings must be name=value or name, not {edit[:100]!r}")
        if has_value:
            result[name] = value
        else:
            result.pop(name, None)
    _check_kafka_size(name + value for name, value in result.items())
    return dict(sorted(result.items()))  # as on a node that has read them from a snapshot


def _check_kafka_edits(edits: Iterable[str]) -> None:
    """Raise InvalidArgument if a command with ``edits`` would be larger than any that is needed."""
    # The signs do not count, but an empty edit must.
    _check_kafka_size(edit.replace("=", "", 1) or " " for edit in edits)


def _check_kafka_size(texts: Iterable[str]) -> None:
    size_bytes = sum(len(text.encode()) for text in texts)
    if size_bytes > MAX_KAFKA_SETTINGS_BYTES:
        raise InvalidArgument(
            f"the Kafka settings of a topic must have at most {MAX_KAFKA_SETTINGS_BYTES} bytes, "
            f"not {size_bytes}: delete some of them"
        )
