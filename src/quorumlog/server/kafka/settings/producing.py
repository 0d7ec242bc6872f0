"""The settings of a topic that apply to the batches of Kafka's producers."""

from typing import Final, NamedTuple

from quorumlog.log.format.kafka.layout import ALL_TIMES
from quorumlog.server.broker.roles.cluster import MetadataBroker
from quorumlog.server.kafka.settings import definitions as names
from quorumlog.server.kafka.settings.definitions import FOR_PRODUCERS, MAX_INT, MAX_LONG, is_valid


class BatchRules(NamedTuple):
    """What a topic demands of a batch, besides the limits of the node.

    Attributes:
        max_sent_bytes: the limit of the batch as it was sent. It replaces the node's limit of a
            record. None: the topic has none.
        max_decompressed_bytes: the limit of a record in a compressed batch.
        times: the times that a record may have. None: the times of the producer are dropped, so
            that each record has the time of its append.
    """

    max_sent_bytes: int | None = None
    max_decompressed_bytes: int = MAX_INT
    times: range | None = ALL_TIMES


NO_RULES: Final = BatchRules()


def rules_of(broker: MetadataBroker, topic: str) -> BatchRules:
    """The rules for a batch that arrives now. The topic need not exist."""
    metadata = broker.known_metadata
    if not metadata.has_topic(topic):
        return NO_RULES
    stored = metadata.topic(topic).kafka_settings
    if FOR_PRODUCERS.keys().isdisjoint(stored):
        return NO_RULES
    given = {name: text for name, text in stored.items() if is_valid(name, text)}
    times = None
    if given.get(names.TIME_TYPE) != names.APPEND_TIME:
        # Kafka 3 had one limit for both directions.
        difference = given.get(names.TIME_DIFFERENCE, MAX_LONG)
        now_ms = broker.cluster_time_ms()
        earliest_ms = now_ms - int(given.get(names.TIME_BEFORE, difference))
        latest_ms = now_ms + int(given.get(names.TIME_AFTER, difference))
        times = range(max(earliest_ms, ALL_TIMES.start), min(latest_ms + 1, ALL_TIMES.stop))
    return BatchRules(
        max_sent_bytes=int(given[names.MESSAGE_BYTES]) if names.MESSAGE_BYTES in given else None,
        max_decompressed_bytes=int(given.get(names.DECOMPRESSED_BYTES, MAX_INT)),
        times=times,
    )
