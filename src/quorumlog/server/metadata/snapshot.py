"""A snapshot of the cluster's metadata as JSON with sorted keys, so equal states give equal bytes.

The metadata is the state of the Raft group that has the cluster's nodes, topics and settings.
``MetadataState`` encodes itself with :func:`encode`, and is restored with :func:`decode`. A restore
from a backup also uses both, to write the metadata of the new cluster.

====================  ==========================================================================
key                   value
====================  ==========================================================================
``format``            7
``applied_index``     as in :class:`~quorumlog.server.metadata.state.MetadataState`, like
                      ``next_group``, ``next_producer_id`` and ``free_index``
``nodes``             ``[[id, name, address, version, status, liveness, absent_since_ms], ...]``
``removed``           the ids of removed nodes
``voters``            ``[index, [id, ...]]``: those of the metadata's own Raft group, after the
                      index of the command that set them
``settings``          the fields of :class:`ClusterSettings`
``topics``            ``[{name, replicas, config, partitions}, ...]``; ``config`` has the fields of
                      :class:`TopicConfig`. With ``target_replicas``, ``owner`` and
                      ``kafka_settings`` (``{name: value}``) if stored
``partitions``        ``[[group, replicas, pending_replicas, superseded_replicas,
                      reassignment_index, config_index], ...]``, in the order of their numbers.
                      A pinned one, whose nodes an operator has chosen, has ``true`` as a seventh
                      element. :class:`PartitionInfo` explains the fields
``permissions``       ``{on, rules, tokens, subjects}``; only if any of them is set. With
                      ``verifiers`` and ``decoy_key`` for passwords
``level``             the feature level, such as ``0.6``
``restored``          ``[cluster_id, backup_ms, restore_ms]``; only in a restored cluster
``deleted``           ``[[topic, kept_until_ms], ...]``, the oldest deletion first; not if empty
``quotas``            ``{subject: {name: limit}}``; not if empty
``last_backup``       ``[time_ms, max_age_s]``; only after a backup of the cluster
====================  ==========================================================================

``settings`` and ``config`` omit the settings that have their defaults, except the required ones.
An unknown key is refused: the next snapshot would drop it.

Earlier formats can be read:

- 6 has no ``level``, and always ``permissions``. 5 has neither.
- 4 also has no ``liveness`` and ``absent_since_ms``.
- 3 also has no ``settings`` and ``free_index``.
- 2 also has no ``status``, ``removed`` and ``voters``, and partitions are ``[group, replicas]``.
- 1 also has ``fsync`` instead of ``config``.

``group`` is the number of a partition's Raft group. The caller that stores the bytes adds a
checksum.
"""

import json
from collections.abc import Collection, Sequence
from dataclasses import asdict, astuple, dataclass, field
from typing import Any, Final

from quorumlog._shared.permissions.policy import Policy
from quorumlog.errors import ProtocolError
from quorumlog.protocol.quotas import LOWEST
from quorumlog.protocol.releases import Level, level_text
from quorumlog.protocol.restore_info import RestoreInfo
from quorumlog.protocol.topic_config import TopicConfig
from quorumlog.server.metadata.deleted import DeletedTopic
from quorumlog.server.metadata.levels import UNRAISED, parse_level
from quorumlog.server.metadata.model import (
    ClusterSettings,
    LastBackup,
    Liveness,
    MembershipStatus,
    NodeInfo,
    PartitionInfo,
    Topic,
)
from quorumlog.server.metadata.quotas import Quotas
from quorumlog.types import NodeId, RaftGroupId

_WITH_PERMISSIONS: Final = 6
_WITH_LEVEL: Final = 7

_READABLE: Final = (1, 2, 3, 4, 5, _WITH_PERMISSIONS, _WITH_LEVEL)

_KEYS: Final = {
    *("format", "applied_index", "next_group", "next_producer_id", "free_index"),
    *("nodes", "removed", "voters", "settings", "topics", "permissions", "level", "restored"),
    *("deleted", "quotas", "last_backup"),
}
_TOPIC_KEYS: Final = {
    *("name", "replicas", "config", "partitions", "fsync", "target_replicas", "owner"),
    "kafka_settings",
}
_REQUIRED_SETTINGS: Final = {
    *("fsync", "retention_ms", "retention_bytes", "retention_records", "segment_bytes"),
    "replace_failed_after_s",
}

_TOPIC_DEFAULTS: Final = asdict(TopicConfig())
_CLUSTER_DEFAULTS: Final = asdict(ClusterSettings())


@dataclass(frozen=True, slots=True)
class Contents:
    """The fields of a snapshot. Nodes and ids are sorted by id, topics by name."""

    applied_index: int
    next_group: int
    next_producer_id: int
    nodes: tuple[NodeInfo, ...]
    removed: tuple[NodeId, ...]
    voters: tuple[NodeId, ...]
    voters_index: int
    topics: tuple[Topic, ...]
    settings: ClusterSettings = field(default_factory=ClusterSettings)
    free_index: int = 0
    policy: Policy = field(default_factory=Policy)
    level: Level = UNRAISED
    restored: RestoreInfo | None = None
    deleted: tuple[DeletedTopic, ...] = ()
    quotas: Quotas = field(default_factory=Quotas)
    last_backup: LastBackup | None = None


def encode(contents: Contents) -> bytes:
    tree = {
        "format": _WITH_LEVEL,
        "level": level_text(contents.level),
        "applied_index": contents.applied_index,
        "next_group": contents.next_group,
        "next_producer_id": contents.next_producer_id,
        "nodes": [
            [
                *(node.id, node.name, node.address, node.version, node.status),
                *(node.liveness, node.absent_since_ms),
            ]
            for node in contents.nodes
        ],
        "removed": list(contents.removed),
        "voters": [contents.voters_index, list(contents.voters)],
        "settings": _encode_settings(contents.settings, _CLUSTER_DEFAULTS),
        "free_index": contents.free_index,
        "topics": [_encode_topic(topic) for topic in contents.topics],
    }
    if contents.policy != Policy():
        from quorumlog.server.metadata.permissions import (
            encode_policy,  # a script has no permissions
        )

        tree["permissions"] = encode_policy(contents.policy)
    if contents.restored is not None:
        tree["restored"] = astuple(contents.restored)
    if contents.last_backup is not None:
        tree["last_backup"] = tuple(contents.last_backup)
    if contents.deleted:
        tree["deleted"] = [
            [_encode_topic(deleted.topic), deleted.kept_until_ms] for deleted in contents.deleted
        ]
    if contents.quotas.by_subject:
        tree["quotas"] = contents.quotas.by_subject
    return json.dumps(tree, sort_keys=True, separators=(",", ":")).encode()


def _encode_topic(topic: Topic) -> dict[str, Any]:
    optional = {
        "target_replicas": topic.target_replicas,
        "owner": topic.owner,
        "kafka_settings": topic.kafka_settings,
    }
    return {
        "name": topic.name,
        "replicas": topic.replicas,
        "config": _encode_settings(topic.config, _TOPIC_DEFAULTS),
        "partitions": [_encode_partition(each) for each in topic.partitions],
    } | {name: value for name, value in optional.items() if value}


def _encode_settings(
    settings: TopicConfig | ClusterSettings, defaults: dict[str, Any]
) -> dict[str, Any]:
    """The required settings, and the others that differ from their ``defaults``."""
    # `asdict` copies deeply. That is too slow for all topics of every snapshot.
    encoded = {}
    for name, default in defaults.items():
        value = getattr(settings, name)
        if value != default or name in _REQUIRED_SETTINGS:
            encoded[name] = value
    return encoded


def _decode_settings(tree: dict[str, Any], defaults: dict[str, Any]) -> dict[str, Any]:
    _check_keys(tree, defaults)
    return {
        name: type(default)(tree[name] if name in _REQUIRED_SETTINGS else tree.get(name, default))
        for name, default in defaults.items()
    }


def _check_keys(tree: dict[str, Any], known: Collection[str]) -> None:
    """Raise ProtocolError for a key of a later release, which the next snapshot would drop."""
    if unknown := sorted(set(tree).difference(known)):
        raise ProtocolError(
            f"the metadata snapshot has {unknown[0]!r}, which this release does not know: upgrade "
            "quorumlog"
        )


def _encode_partition(partition: PartitionInfo) -> list[Any]:
    return [
        partition.group,
        list(partition.replicas),
        list(partition.pending_replicas),
        list(partition.superseded_replicas),
        partition.reassignment_index,
        partition.config_index,
        *([True] if partition.is_pinned else []),
    ]


def decode(encoded: bytes) -> Contents:
    """Raises ProtocolError: ``encoded`` is not a snapshot that this release can read."""
    try:
        return _decode_contents(json.loads(encoded))
    except (ValueError, KeyError, TypeError, OverflowError, RecursionError) as error:
        raise ProtocolError(f"not a metadata snapshot: {error!r}") from error


def _decode_contents(tree: dict[str, Any]) -> Contents:
    format_number = tree["format"]
    if format_number not in _READABLE:
        raise ProtocolError(
            f"the metadata snapshot has format {format_number}; this release reads {_READABLE}"
        )
    _check_keys(tree, _KEYS)
    if format_number < 4:
        # These formats lack some keys, which get the values of a new cluster.
        settings = {"settings": _CLUSTER_DEFAULTS, "free_index": 0}
        tree = {"removed": [], "voters": [0, []], **settings, **tree}
    policy = Policy()
    if format_number == _WITH_PERMISSIONS or "permissions" in tree:
        from quorumlog.server.metadata.permissions import decode_policy

        policy = decode_policy(tree["permissions"])
    voters_index, voters = tree["voters"]
    return Contents(
        applied_index=int(tree["applied_index"]),
        next_group=int(tree["next_group"]),
        next_producer_id=int(tree["next_producer_id"]),
        nodes=tuple(_decode_node(*node) for node in tree["nodes"]),
        removed=_ids(tree["removed"]),
        voters=_ids(voters),
        voters_index=int(voters_index),
        topics=tuple(_decode_topic(topic, format_number) for topic in tree["topics"]),
        settings=ClusterSettings(**_decode_settings(tree["settings"], _CLUSTER_DEFAULTS)),
        free_index=int(tree["free_index"]),
        policy=policy,
        level=parse_level(tree["level"]) if format_number == _WITH_LEVEL else UNRAISED,
        restored=_decode_restore(*tree["restored"]) if "restored" in tree else None,
        deleted=tuple(
            DeletedTopic(_decode_topic(topic, format_number), int(kept_until_ms))
            for topic, kept_until_ms in tree.get("deleted", ())
        ),
        quotas=_decode_quotas(dict(tree.get("quotas", {}))),
        last_backup=LastBackup(*map(int, tree["last_backup"])) if "last_backup" in tree else None,
    )


def _decode_quotas(tree: dict[str, Any]) -> Quotas:
    for limits in tree.values():
        # The keys of `LOWEST` are the names of all limits.
        _check_keys(limits, LOWEST)
    return Quotas(
        {subject: {name: int(limits[name]) for name in limits} for subject, limits in tree.items()}
    )


def _decode_restore(cluster_id: str, backup_ms: int, restore_ms: int) -> RestoreInfo:
    return RestoreInfo(str(cluster_id), int(backup_ms), int(restore_ms))


def _decode_node(
    node_id: str,
    name: str,
    address: str,
    version: str,
    status: str = MembershipStatus.ACTIVE,
    liveness: str = Liveness.PRESENT,
    absent_since_ms: int = 0,
) -> NodeInfo:
    return NodeInfo(
        NodeId(node_id),
        str(name),
        str(address),
        str(version),
        MembershipStatus(status),
        Liveness(liveness),
        int(absent_since_ms),
    )


def _decode_topic(tree: dict[str, Any], format_number: int) -> Topic:
    _check_keys(tree, _TOPIC_KEYS)
    if format_number == 1:
        config = TopicConfig(str(tree["fsync"]))
    else:
        config = TopicConfig(**_decode_settings(tree["config"], _TOPIC_DEFAULTS))
    return Topic(
        str(tree["name"]),
        int(tree["replicas"]),
        config,
        tuple(_decode_partition(number, *each) for number, each in enumerate(tree["partitions"])),
        int(tree.get("target_replicas", 0)),
        str(tree.get("owner", "")),
        kafka_settings={
            str(name): str(value) for name, value in dict(tree.get("kafka_settings", {})).items()
        },
    )


def _decode_partition(
    number: int,
    group: int,
    replicas: list[str],
    pending_replicas: Sequence[str] = (),
    superseded_replicas: Sequence[str] = (),
    reassignment_index: int = 0,
    config_index: int = 0,
    is_pinned: bool = False,
) -> PartitionInfo:
    return PartitionInfo(
        number,
        RaftGroupId(group),
        _ids(replicas),
        _ids(pending_replicas),
        _ids(superseded_replicas),
        int(reassignment_index),
        int(config_index),
        bool(is_pinned),
    )


def _ids(names: Sequence[str]) -> tuple[NodeId, ...]:
    return tuple(NodeId(name) for name in names)
