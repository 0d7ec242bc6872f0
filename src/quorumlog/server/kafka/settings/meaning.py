"""What the settings of Kafka mean for a ``TopicConfig``, and which of them are true of a topic.

The two differ in one principle. Our limits always apply, while some of Kafka's are *dormant*: those
of retention without the policy ``delete``, and the local ones without remote storage. The field of
a dormant limit is ``UNSET``, and only the stored text remembers the limit for later.

A topic's ``cleanup`` is ``delete``, ``compact`` or ``scavenge``. Kafka lacks the last one, which
removes only the records of deleted and truncated keys, so its clients see ``delete`` for it.
"""

from dataclasses import replace
from typing import Any, Final, NamedTuple

from quorumlog.protocol.topic_config import (
    COMPACT,
    DELETE,
    MAX_RETENTION_MS,
    MIN_SEGMENT_BYTES,
    SCAVENGE,
    UNSET,
    TopicConfig,
)
from quorumlog.server.kafka.settings import definitions as names
from quorumlog.server.kafka.settings.definitions import (
    AS_RETENTION,
    MAX_INT,
    MAX_LONG,
    Texts,
    invalid,
    is_on,
    is_valid,
    items_of,
)

DEFAULTS: Final = TopicConfig()
FSYNC_INTERVAL_MS: Final = 1000
"""With ``fsync`` interval, a record is on disk within this time."""


class _Number(NamedTuple):
    """A numeric setting of Kafka that is a field of ``TopicConfig``.

    Attributes:
        field: the name of that field.
        unlimited: Kafka's value for our ``UNSET``.
        least: the field has at least this value. Retention deletes whole segments, so it may always
            keep more than a limit.
    """

    field: str
    unlimited: int
    least: int = 0


NUMBERS: Final = {
    names.RETENTION_MS: _Number("retention_ms", -1, 1),
    names.RETENTION_BYTES: _Number("retention_bytes", -1, MIN_SEGMENT_BYTES),
    names.LOCAL_MS: _Number("local_retention_ms", AS_RETENTION, 1),
    names.LOCAL_BYTES: _Number("local_retention_bytes", AS_RETENTION, MIN_SEGMENT_BYTES),
    names.SEGMENT_BYTES: _Number("segment_bytes", MAX_INT),
    names.TOMBSTONES: _Number("tombstone_retention_ms", MAX_LONG),
    # In this order, because the default of the minimum depends on the maximum.
    names.MAX_LAG: _Number("max_compaction_lag_ms", MAX_LONG),
    names.MIN_LAG: _Number("min_compaction_lag_ms", 0),
}


def policy_of(config: TopicConfig) -> frozenset[str]:
    """Return the ``cleanup.policy`` of a topic. Retention limits apply with every cleanup here, and
    in Kafka only with ``delete``. So a compacted topic with a limit has both words."""
    if config.cleanup != COMPACT:
        return frozenset([DELETE])
    return frozenset([COMPACT, DELETE] if config.retention.is_limited else [COMPACT])


def policy_in(settings: Texts) -> frozenset[str]:
    return frozenset(items_of(settings.get(names.POLICY, DELETE)))


def majority_of(replicas: int) -> int:
    return replicas // 2 + 1


# -- from a topic to its settings ------------------------------------------------------------------


def given_settings(config: TopicConfig, replicas: int, stored: Texts) -> dict[str, str]:
    """Return the ``stored`` settings that are true of a topic, and texts for those of its fields
    that they do not explain. So a native change replaces what it has outdated."""
    given = {
        name: text
        for name, text in stored.items()
        if is_valid(name, text) and why_untrue(name, text, config, replicas) is None
    }
    policy = policy_in(given)
    # The empty policy neither compacts nor deletes, as a topic of ours without limits.
    keeps_all = config.cleanup != COMPACT and not config.retention.is_limited
    if policy != policy_of(config) and (policy or not keeps_all):
        _replace(given, names.POLICY, ",".join(sorted(policy_of(config))), default=DELETE)
    if given.get(names.COMPRESSION, DEFAULTS.compression) != config.compression:
        _replace(given, names.COMPRESSION, config.compression, default=DEFAULTS.compression)
    if config._is_tiered and not is_on(given, names.REMOTE):
        given[names.REMOTE] = "true"
    if config._is_tiered and is_on(given, names.NO_UPLOADS):
        del given[names.NO_UPLOADS]
    if config.cleanup == COMPACT and is_on(given, names.REMOTE):
        del given[names.REMOTE]
    # These come last, because the settings above decide which limits are dormant.
    config = _without_stand_in(config)
    for name, number in NUMBERS.items():
        value = getattr(config, number.field)
        if _field_for(name, given) != value:
            given.pop(name, None)
        if _field_for(name, given) != value:
            given[name] = text_of(name, config)
    return given


def text_of(name: str, config: TopicConfig) -> str:
    """Kafka's value for the field of ``config`` that belongs to one of ``NUMBERS``."""
    number = NUMBERS[name]
    value = getattr(_without_stand_in(config), number.field)
    if value == UNSET:
        return str(number.unlimited)
    if name == names.SEGMENT_BYTES:
        return str(min(value, MAX_INT))
    return str(max(value, names.DEFINITIONS[name].lowest))


def why_untrue(name: str, text: str, config: TopicConfig, replicas: int) -> str | None:
    """For a valid setting that changes nothing here: return why the topic does not behave as it
    promises, with advice. None: it does, or the setting is of another kind."""
    is_true = text.lower() == "true"
    may_wait_for_disk = config.fsync != "always"
    set_fsync = "the topic has fsync interval: set fsync always with `quorumlog topic alter`"
    match name:
        # As in Kafka 4, a value above the number of replicas means all of them.
        case names.MIN_IN_SYNC if min(int(text), replicas) > majority_of(replicas):
            majority = majority_of(replicas)
            return f"a majority of the replicas commits a record: set it to {majority}"
        case names.FLUSH_MESSAGES if may_wait_for_disk and float(text) < MAX_LONG:
            return set_fsync
        case names.FLUSH_MS if may_wait_for_disk and float(text) < FSYNC_INTERVAL_MS:
            return set_fsync
        case names.UNCLEAN if is_true:
            return "only a replica with all committed records can lead: omit it"
        case names.DELETES_UPLOADED if is_true:
            return (
                f"uploaded records stay until their retention ends: omit it. {names.REMOTE} can "
                "be set to false without it, and `quorumlog topic trim` deletes records"
            )
        case names.DEAD_LETTERS if is_true:
            return "share groups are not supported: omit it"
        case names.LEADER_THROTTLE | names.FOLLOWER_THROTTLE if text:
            return "replication is not throttled for single replicas: omit it"
    return None


def _replace(given: dict[str, str], name: str, text: str, default: str) -> None:
    if text == default:
        del given[name]
    else:
        given[name] = text


# -- from settings to a topic ----------------------------------------------------------------------


def config_after(before: TopicConfig, old: Texts, new: Texts) -> TopicConfig:
    """Return the configuration of a topic whose given settings change from ``old`` to ``new``.

    Raises:
        Refusal: the topic has a limit that Kafka's clients cannot remove, and the policy forbids.
    """
    # A field whose setting stays keeps its value, which Kafka's text may not tell exactly.
    numbers: dict[str, Any] = {
        number.field: _field_for(name, new)
        for name, number in NUMBERS.items()
        if _field_for(name, new) != _field_for(name, old)
    }
    compression = new.get(names.COMPRESSION, DEFAULTS.compression)
    config = replace(_without_stand_in(before), compression=compression, **numbers)
    policy = policy_in(new)
    if DELETE not in policy and config.retention_records != UNSET:
        raise invalid(
            f"{names.POLICY} without delete keeps every key, but the topic has retention_records "
            f"{config.retention_records}: add delete, or remove that limit with "
            "`quorumlog topic alter`"
        )
    if COMPACT not in policy:
        return config if config.cleanup == SCAVENGE else replace(config, cleanup=DELETE)
    if DELETE in policy and not config.retention.is_limited:
        # Only a limit tells compact,delete from compact. So a topic without one gets a *stand-in*:
        # a limit that no record reaches.
        config = replace(config, retention_ms=MAX_RETENTION_MS)
    return replace(config, cleanup=COMPACT)


def _without_stand_in(config: TopicConfig) -> TopicConfig:
    is_stand_in = config.retention_ms == MAX_RETENTION_MS
    return replace(config, retention_ms=UNSET) if is_stand_in else config


def _field_for(name: str, settings: Texts) -> int:
    """The value that ``settings`` ask for in the field of one of ``NUMBERS``."""
    number = NUMBERS[name]
    if name not in settings:
        default: int = getattr(DEFAULTS, number.field)
        if name == names.MIN_LAG:
            # Kafka's default is 0, so it must not keep records beyond the maximum.
            maximum = _field_for(names.MAX_LAG, settings)
            return default if maximum == UNSET else min(default, maximum)
        return default
    value = int(settings[name])
    if name == names.MIN_LAG:
        return min(value, MAX_RETENTION_MS)
    is_for_ever = name.endswith(".ms") and value >= MAX_RETENTION_MS
    if value < 0 or is_for_ever or _is_dormant(name, settings):
        return UNSET
    return max(value, number.least)


def _is_dormant(name: str, settings: Texts) -> bool:
    if name in (names.RETENTION_MS, names.RETENTION_BYTES):
        return DELETE not in policy_in(settings)
    if name in (names.LOCAL_MS, names.LOCAL_BYTES):
        return not is_on(settings, names.REMOTE) or is_on(settings, names.NO_UPLOADS)
    return False
