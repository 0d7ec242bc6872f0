"""The metadata as ``DescribeCluster`` sends it to the programs that take and restore backups.

Released programs decode it as strictly as a node does, and do not say which release they are. So it
has nothing above the level of the oldest one that can copy today's logs. A backup loses nothing by
that: the program only looks up partitions here, and copies the metadata's log without decoding it.
"""

from dataclasses import fields, replace
from typing import Any, Final, TypeVar

from quorumlog.protocol.topic_config import TopicConfig
from quorumlog.server.metadata.levels import FIELDS, LEVEL_0_4
from quorumlog.server.metadata.model import ClusterSettings, Topic
from quorumlog.server.metadata.snapshot import Contents, encode

DESCRIBED_LEVEL: Final = LEVEL_0_4
"""Raise it only for a level whose logs earlier releases would copy wrongly. They then refuse the
description, as release 0.3 does, which cannot read the batches of level 0.4."""

_Settings = TypeVar("_Settings", TopicConfig, ClusterSettings)


def describe(contents: Contents) -> bytes:
    """Encode a snapshot without what the levels above ``DESCRIBED_LEVEL`` have added."""
    described = replace(
        contents,
        level=contents.level and min(contents.level, DESCRIBED_LEVEL),
        settings=_without_later(contents.settings, "SetCluster"),
        topics=tuple(map(_described, contents.topics)),
        deleted=tuple(each._replace(topic=_described(each.topic)) for each in contents.deleted),
    )
    return encode(described)


def _described(topic: Topic) -> Topic:
    config = _without_later(topic.config, "TopicConfig")
    return topic if config is topic.config else replace(topic, config=config)


def _without_later(settings: _Settings, message: str) -> _Settings:
    """Reset the settings of later levels, because a snapshot omits those with their defaults."""
    later = {
        name
        for level, names in FIELDS[message].items()
        if level > DESCRIBED_LEVEL
        for name in names.split()
    }
    defaults: dict[str, Any] = {
        each.name: each.default
        for each in fields(settings)
        if each.name in later and getattr(settings, each.name) != each.default
    }
    return replace(settings, **defaults) if defaults else settings
