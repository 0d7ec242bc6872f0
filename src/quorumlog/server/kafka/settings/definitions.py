"""The topic settings of Kafka 4.4, and three of earlier releases that tools still send.

Values are texts. :func:`checked` accepts those that Kafka or release 0.3 accepts, and other modules
then convert them without further checks.
"""

import re
from collections.abc import Mapping
from enum import IntEnum
from functools import lru_cache
from typing import Final, NamedTuple

from quorumlog.protocol.topic_config import (
    COMPACT,
    COMPRESSIONS,
    DELETE,
    MAX_SEGMENT_BYTES,
    MIN_SEGMENT_BYTES,
)
from quorumlog.server.kafka.errors import Refusal
from quorumlog.server.kafka.wire.codes import Code

Texts = Mapping[str, str]
"""Some settings: the value for each name."""

MAX_INT: Final = 2**31 - 1
MAX_LONG: Final = 2**63 - 1
_MAX_VALUE_CHARACTERS: Final = 64

POLICY: Final = "cleanup.policy"
COMPRESSION: Final = "compression.type"
RETENTION_MS: Final = "retention.ms"
RETENTION_BYTES: Final = "retention.bytes"
SEGMENT_BYTES: Final = "segment.bytes"
MIN_LAG: Final = "min.compaction.lag.ms"
MAX_LAG: Final = "max.compaction.lag.ms"
TOMBSTONES: Final = "delete.retention.ms"
REMOTE: Final = "remote.storage.enable"
NO_UPLOADS: Final = "remote.log.copy.disable"
LOCAL_MS: Final = "local.retention.ms"
LOCAL_BYTES: Final = "local.retention.bytes"
MESSAGE_BYTES: Final = "max.message.bytes"
DECOMPRESSED_BYTES: Final = "max.decompressed.message.bytes"
TIME_TYPE: Final = "message.timestamp.type"
TIME_BEFORE: Final = "message.timestamp.before.max.ms"
TIME_AFTER: Final = "message.timestamp.after.max.ms"
TIME_DIFFERENCE: Final = "message.timestamp.difference.max.ms"
MIN_IN_SYNC: Final = "min.insync.replicas"
UNCLEAN: Final = "unclean.leader.election.enable"
FLUSH_MESSAGES: Final = "flush.messages"
FLUSH_MS: Final = "flush.ms"
DELETES_UPLOADED: Final = "remote.log.delete.on.disable"
DEAD_LETTERS: Final = "errors.deadletterqueue.group.enable"
LEADER_THROTTLE: Final = "leader.replication.throttled.replicas"
FOLLOWER_THROTTLE: Final = "follower.replication.throttled.replicas"
_GZIP_LEVEL: Final = "compression.gzip.level"
_FORMAT_VERSION: Final = "message.format.version"

APPEND_TIME: Final = "LogAppendTime"
AS_RETENTION: Final = -2
"""For a local limit: it is that of the retention, so nothing leaves the disks earlier."""


class Kind(IntEnum):
    """The type of a value, by its number in Kafka's protocol."""

    BOOLEAN = 1
    STRING = 2
    INT = 3
    LONG = 5
    DOUBLE = 6
    LIST = 7


class Definition(NamedTuple):
    """A setting of topics.

    Attributes:
        default: None if it depends on the topic or the node, or if Kafka 4 lacks the setting.
        broker_name: the setting of a broker that has the default, if there is one.
        lowest, highest: the limits of a number, besides those of its type.
        words: the values of a string, or of the items of a list. Empty: any.
    """

    kind: Kind
    default: str | int | None = None
    broker_name: str | None = None
    lowest: int = -MAX_LONG - 1
    highest: int = MAX_LONG
    words: tuple[str, ...] = ()


_AS_FIELDS: Final = {
    POLICY: Definition(Kind.LIST, DELETE, "log.cleanup.policy", words=(COMPACT, DELETE)),
    COMPRESSION: Definition(Kind.STRING, "producer", COMPRESSION, words=COMPRESSIONS),
    RETENTION_MS: Definition(Kind.LONG, None, "log.retention.ms", -1),
    RETENTION_BYTES: Definition(Kind.LONG, None, "log.retention.bytes"),
    # Kafka 4 demands 1 MiB, and Kafka 3 only 14 bytes.
    SEGMENT_BYTES: Definition(Kind.INT, None, "log.segment.bytes", MIN_SEGMENT_BYTES),
    MIN_LAG: Definition(Kind.LONG, None, "log.cleaner.min.compaction.lag.ms", 0),
    MAX_LAG: Definition(Kind.LONG, None, "log.cleaner.max.compaction.lag.ms", 1),
    TOMBSTONES: Definition(Kind.LONG, None, "log.cleaner.delete.retention.ms", 0),
    REMOTE: Definition(Kind.BOOLEAN, "false"),
    NO_UPLOADS: Definition(Kind.BOOLEAN, "false"),
    LOCAL_MS: Definition(Kind.LONG, None, "log.local.retention.ms", AS_RETENTION),
    LOCAL_BYTES: Definition(Kind.LONG, None, "log.local.retention.bytes", AS_RETENTION),
}
"""They take effect through the topic's ``TopicConfig``."""

FOR_PRODUCERS: Final = {
    MESSAGE_BYTES: Definition(Kind.INT, None, "message.max.bytes", 0),
    DECOMPRESSED_BYTES: Definition(Kind.INT, MAX_INT - 8, DECOMPRESSED_BYTES, 1, MAX_INT - 8),
    TIME_TYPE: Definition(
        Kind.STRING, "CreateTime", f"log.{TIME_TYPE}", words=("CreateTime", APPEND_TIME)
    ),
    TIME_BEFORE: Definition(Kind.LONG, MAX_LONG, f"log.{TIME_BEFORE}", 0),
    TIME_AFTER: Definition(Kind.LONG, MAX_LONG, f"log.{TIME_AFTER}", 0),
    TIME_DIFFERENCE: Definition(Kind.LONG, lowest=0),
}
"""They take effect in Produce."""

_PROMISES: Final = {
    MIN_IN_SYNC: Definition(Kind.INT, None, MIN_IN_SYNC, 1),
    UNCLEAN: Definition(Kind.BOOLEAN, "false", UNCLEAN),
    FLUSH_MESSAGES: Definition(Kind.LONG, None, "log.flush.interval.messages", 1),
    FLUSH_MS: Definition(Kind.LONG, None, "log.flush.interval.ms", 0),
    DELETES_UPLOADED: Definition(Kind.BOOLEAN, "false"),
    DEAD_LETTERS: Definition(Kind.BOOLEAN, "false"),
    LEADER_THROTTLE: Definition(Kind.LIST, ""),
    FOLLOWER_THROTTLE: Definition(Kind.LIST, ""),
}
"""They change nothing, and are accepted with the values that are true (``meaning.why_untrue``)."""

_TUNING: Final = {
    "segment.ms": Definition(Kind.LONG, 604_800_000, "log.roll.ms", 1),
    "segment.jitter.ms": Definition(Kind.LONG, 0, "log.roll.jitter.ms", 0),
    "segment.index.bytes": Definition(Kind.INT, 10 << 20, "log.index.size.max.bytes", 4),
    "index.interval.bytes": Definition(Kind.INT, 4096, "log.index.interval.bytes", 0),
    "file.delete.delay.ms": Definition(Kind.LONG, 60_000, "log.segment.delete.delay.ms", 0),
    "preallocate": Definition(Kind.BOOLEAN, "false", "log.preallocate"),
    "min.cleanable.dirty.ratio": Definition(
        Kind.DOUBLE, "0.5", "log.cleaner.min.cleanable.ratio", 0, 1
    ),
    _GZIP_LEVEL: Definition(Kind.INT, -1, _GZIP_LEVEL, -1, 9),
    "compression.lz4.level": Definition(Kind.INT, 9, "compression.lz4.level", 1, 17),
    "compression.zstd.level": Definition(Kind.INT, 3, "compression.zstd.level", -131_072, 22),
    "remote.copy.lag.ms": Definition(Kind.LONG, 0, "log.remote.copy.lag.ms", -1),
    "remote.copy.lag.bytes": Definition(Kind.LONG, -1, "log.remote.copy.lag.bytes", -1),
    _FORMAT_VERSION: Definition(Kind.STRING),
    "message.downconversion.enable": Definition(Kind.BOOLEAN),
}
"""They only tune Kafka's own files. They are stored and shown, and have Kafka's defaults."""

DEFINITIONS: Final = _AS_FIELDS | FOR_PRODUCERS | _PROMISES | _TUNING

_ANY_NUMBER: Final = r"[0-9]*\.?[0-9]+"
_ACCEPTED_BY_0_3: Final = {
    SEGMENT_BYTES: f"-1|{MAX_SEGMENT_BYTES}",
    MIN_LAG: "-1",
    MAX_LAG: "-1|0",
    TOMBSTONES: "-1",
    FLUSH_MESSAGES: _ANY_NUMBER,
    FLUSH_MS: _ANY_NUMBER,
    "segment.ms": _ANY_NUMBER,
    "segment.index.bytes": _ANY_NUMBER,
    "min.cleanable.dirty.ratio": _ANY_NUMBER,
}
"""Patterns of values that Kafka may refuse, but that programs for release 0.3 can send. -1 means
what it does in a ``TopicConfig``."""


def checked(name: str, text: str) -> str:
    """Return ``text`` without the spaces that Kafka ignores. Raises Refusal if the name or the
    value is invalid."""
    definition = DEFINITIONS.get(name)
    if definition is None:
        raise invalid(f"there is no topic setting {name[:100]!r}: correct its name, or omit it")
    text = text.strip()
    if len(text) > _MAX_VALUE_CHARACTERS:
        raise invalid(
            f"{name} must have at most {_MAX_VALUE_CHARACTERS} characters, not {len(text)}"
        )
    if definition.kind is Kind.LIST:
        text = ",".join(items_of(text))
    if name in _ACCEPTED_BY_0_3 and re.fullmatch(_ACCEPTED_BY_0_3[name], text):
        return text
    if name in (COMPRESSION, TIME_TYPE) and text.lower() == str(definition.default).lower():
        return str(definition.default)  # release 0.3 has ignored the case of these two words
    expected = _expectation(name, definition, text)
    if expected is not None:
        raise invalid(f"{name} must be {expected}, not {text!r}")
    return text


@lru_cache(maxsize=1024)
def is_valid(name: str, text: str) -> bool:
    """Whether a stored setting can be used. The metadata accepts any text from a native client."""
    try:
        return checked(name, text) == text
    except Refusal:
        return False


def items_of(text: str) -> list[str]:
    """The items of a list in their order, each once."""
    return list(dict.fromkeys(item.strip() for item in text.split(","))) if text else []


def is_on(settings: Texts, name: str) -> bool:
    """Whether a boolean setting whose default is false is true."""
    return settings.get(name, "").lower() == "true"


def invalid(message: str) -> Refusal:
    return Refusal(Code.INVALID_CONFIG, message)


def _expectation(name: str, definition: Definition, text: str) -> str | None:
    """Describe the valid values, or return None if ``text`` is one."""
    words = definition.words
    lowest = definition.lowest
    highest = definition.highest
    match definition.kind:
        case Kind.BOOLEAN:
            is_right = text.lower() in ("true", "false")
            expected = "true or false"
        case Kind.LIST:
            is_right = not words or set(items_of(text)) <= set(words)
            expected = f"a list of {' and '.join(words)}"
        case Kind.STRING if name == _FORMAT_VERSION:
            is_right = bool(re.fullmatch(r"(0\.11|[1-9]\.[0-9]+)(\.[0-9]+)*(-IV[0-9]+)?", text))
            expected = "a Kafka release from 0.11 on, such as 3.0-IV1"
        case Kind.STRING:
            is_right = text in words
            expected = f"one of {', '.join(words)}"
        case Kind.DOUBLE:
            is_number = bool(
                re.fullmatch(r"[+-]?([0-9]+\.?[0-9]*|\.[0-9]+)([eE][+-]?[0-9]+)?", text)
            )
            is_right = is_number and lowest <= float(text) <= highest
            expected = f"a number from {lowest} to {highest}"
        case _:
            if definition.kind is Kind.INT:
                highest = min(highest, MAX_INT)
            is_right = bool(re.fullmatch(r"[+-]?[0-9]+", text)) and lowest <= int(text) <= highest
            expected = f"an integer from {lowest} to {highest}"
            if name == _GZIP_LEVEL:
                is_right = is_right and int(text) != 0
                expected = "1 to 9, or -1"
    return None if is_right else expected
