"""The settings of a topic and of a broker, as Kafka's clients read them.

Tools such as Terraform compare what they have set with the settings whose source is the topic. So
exactly the given settings have that source, whatever their values are.
"""

from enum import IntEnum
from math import ceil
from typing import Final, NamedTuple

from quorumlog.errors import InvalidArgument
from quorumlog.protocol.topic_config import TopicConfig
from quorumlog.server.kafka.call import KafkaNode
from quorumlog.server.kafka.cluster import broker_id
from quorumlog.server.kafka.groups import limits as group_limits
from quorumlog.server.kafka.settings import definitions as names
from quorumlog.server.kafka.settings.definitions import DEFINITIONS, MAX_INT, MAX_LONG, Kind, Texts
from quorumlog.server.kafka.settings.meaning import (
    DEFAULTS,
    FSYNC_INTERVAL_MS,
    NUMBERS,
    given_settings,
    majority_of,
    text_of,
)
from quorumlog.server.metadata.growth import DEFAULT_REPLICAS, count_machines
from quorumlog.server.transactions import limits as transaction_limits


class Resource(IntEnum):
    """The type of a thing that has settings, by its number in Kafka's protocol."""

    TOPIC = 2
    BROKER = 4
    GROUP = 32


class Source(IntEnum):
    """The place that a value comes from, by its number in Kafka's protocol."""

    TOPIC = 1
    NODE = 4
    DEFAULT = 5
    GROUP = 8


class Setting(NamedTuple):
    """A setting with its value."""

    name: str
    value: str
    kind: Kind
    source: Source


class _Native(NamedTuple):
    """A field of ``TopicConfig`` for which Kafka has no setting."""

    field: str
    kind: Kind


NATIVE: Final = {
    "quorumlog.retention.records": _Native("retention_records", Kind.LONG),
    "quorumlog.fsync": _Native("fsync", Kind.STRING),
}
"""Read-only settings, without which the others would promise too much. Their source is the node,
because tools would delete or copy a setting of the topic that they do not know."""


def default_partitions(node: KafkaNode) -> int:
    return node.auto_partitions or 1


def default_replicas(node: KafkaNode) -> int:
    return max(1, min(DEFAULT_REPLICAS, count_machines(node.broker.metadata.nodes())))


def of_topic(node: KafkaNode, config: TopicConfig, replicas: int, stored: Texts) -> list[Setting]:
    """Return the settings of a topic with this number of ``replicas``."""
    given = given_settings(config, replicas, stored)
    values = _implied(node, config, replicas) | given
    if names.TIME_DIFFERENCE in given:
        for name in (names.TIME_BEFORE, names.TIME_AFTER):
            values[name] = given.get(name, given[names.TIME_DIFFERENCE])
    settings = [
        Setting(
            name, value, DEFINITIONS[name].kind, Source.TOPIC if name in given else Source.DEFAULT
        )
        for name, value in values.items()
    ]
    for name, native in NATIVE.items():
        value = getattr(config, native.field)
        if value != getattr(DEFAULTS, native.field):
            settings.append(Setting(name, str(value), native.kind, Source.NODE))
    return settings


def of_broker(node: KafkaNode) -> list[Setting]:
    """Return the settings of this node, which include the defaults of topics."""
    own_id = str(broker_id(node.broker.node_id))
    creates_topics = "true" if node.auto_partitions else "false"
    has_bucket = "true" if _has_bucket(node) else "false"
    replicas = default_replicas(node)
    expiry_s = node.broker.metadata.settings.expire_groups_after_s
    integers = {
        "default.replication.factor": replicas,
        "group.consumer.heartbeat.interval.ms": group_limits.HEARTBEAT_MS,
        "group.consumer.session.timeout.ms": group_limits.SESSION_MS,
        "group.initial.rebalance.delay.ms": group_limits.INITIAL_DELAY_MS,
        "group.max.size": group_limits.MAX_MEMBERS,
        "group.min.session.timeout.ms": group_limits.MIN_SESSION_MS,
        "group.max.session.timeout.ms": group_limits.MAX_SESSION_MS,
        "offset.metadata.max.bytes": group_limits.MAX_METADATA_BYTES,
        # Kafka has no value for "never".
        "offsets.retention.minutes": ceil(expiry_s / 60) or MAX_INT,
        "transaction.max.timeout.ms": transaction_limits.MAX_TIMEOUT_MS,
        "transactional.id.expiration.ms": transaction_limits.ID_EXPIRY_MS,
    }
    return [
        Setting("broker.id", own_id, Kind.INT, Source.NODE),
        Setting("node.id", own_id, Kind.INT, Source.NODE),
        Setting("auto.create.topics.enable", creates_topics, Kind.BOOLEAN, Source.NODE),
        Setting("num.partitions", str(default_partitions(node)), Kind.INT, Source.NODE),
        Setting("remote.log.storage.system.enable", has_bucket, Kind.BOOLEAN, Source.NODE),
        Setting("delete.topic.enable", "true", Kind.BOOLEAN, Source.DEFAULT),
        Setting("log.cleaner.enable", "true", Kind.BOOLEAN, Source.DEFAULT),
        *(Setting(name, str(value), Kind.INT, Source.DEFAULT) for name, value in integers.items()),
        *broker_defaults(node, replicas).values(),
    ]


def broker_defaults(node: KafkaNode, replicas: int) -> dict[str, Setting]:
    """For the name of a topic's setting, the setting of the broker that has its default."""
    defaults = {}
    for name, value in _implied(node, DEFAULTS, replicas).items():
        definition = DEFINITIONS[name]
        if definition.broker_name is not None:
            defaults[name] = Setting(definition.broker_name, value, definition.kind, Source.DEFAULT)
    return defaults


def _implied(node: KafkaNode, config: TopicConfig, replicas: int) -> dict[str, str]:
    """The values of a topic's settings if they are not given."""
    waits_for_disk = config.fsync == "always"
    values = {name: each.default for name, each in DEFINITIONS.items() if each.default is not None}
    values |= {name: text_of(name, config) for name in NUMBERS}
    values |= {
        names.SEGMENT_BYTES: min(node.segment_bytes, MAX_INT),
        names.MESSAGE_BYTES: node.limits.max_record_bytes,
        names.MIN_IN_SYNC: majority_of(replicas),
        names.FLUSH_MESSAGES: 1 if waits_for_disk else MAX_LONG,
        names.FLUSH_MS: 0 if waits_for_disk else FSYNC_INTERVAL_MS,
    }
    return {name: str(value) for name, value in values.items()}


def _has_bucket(node: KafkaNode) -> bool:
    try:
        node.broker.check_has_bucket()
    except InvalidArgument:
        return False
    return True
