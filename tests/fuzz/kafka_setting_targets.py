"""The fuzz target for the settings of topics that Kafka's clients give."""

from typing import Final

from fuzz.target import Target, expect
from quorumlog.errors import InvalidArgument
from quorumlog.protocol.topic_config import kafka_edits_between, with_kafka_edits
from quorumlog.server.kafka.errors import Refusal
from quorumlog.server.kafka.settings.definitions import checked, is_valid
from quorumlog.server.kafka.settings.meaning import DEFAULTS, NUMBERS, config_after, given_settings

_SEEDS: Final = (
    b"cleanup.policy=delete, compact\nretention.ms=9223372036854775807\nretention.bytes=+5",
    b"remote.storage.enable=TRUE\nlocal.retention.ms=7\nmin.insync.replicas=2\nsegment.ms",
    b"max.compaction.lag.ms=9\nmin.cleanable.dirty.ratio=1e-2\nmessage.format.version=3.0-IV1",
)


def _check_settings(data: bytes) -> None:
    """Any stored texts can be shown, and accepted ones read back. Each line is an edit."""
    stored = with_kafka_edits({}, data.decode(errors="replace").split("\n"))
    expect(with_kafka_edits({}, kafka_edits_between({}, stored)) == stored, "edits are complete")
    given_settings(DEFAULTS, 3, stored)
    accepted = {name: checked(name, text) for name, text in stored.items()}
    expect(all(is_valid(*each) for each in accepted.items()), "an accepted text is valid")
    config = config_after(DEFAULTS, {}, accepted)
    if config.cleanup == "compact" and config._is_tiered:
        return  # a request is refused for that
    given = given_settings(config, 3, accepted)
    expect(all(given.get(name) == accepted.get(name) for name in NUMBERS), "numbers read back")


KAFKA_SETTING_TARGETS: Final = (
    Target("kafka-settings", _check_settings, (InvalidArgument, Refusal), lambda: _SEEDS),
)
