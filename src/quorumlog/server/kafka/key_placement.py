"""Refuses a batch that a Kafka client's partitioner has sent past the records of its keys.

Compaction and the key index work within a partition. If native producers have placed a topic's
keys, a tombstone that librdkafka has placed deletes nothing. A topic has no setting for its
partitioner, so a sample of its keys decides (docs/design/kafka.md).
"""

from collections.abc import Callable
from itertools import islice
from typing import Final

from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog.client.client import AsyncClient
from quorumlog.client.producing.partitioner import KeySample, sample_keys
from quorumlog.log.format.batch import CODEC_KAFKA, Draft
from quorumlog.log.format.kafka.errors import InvalidRecord
from quorumlog.log.format.partitioners import NATIVE
from quorumlog.log.format.records import decode_records
from quorumlog.protocol.topic_config import COMPACT
from quorumlog.protocol.topic_id import TopicId
from quorumlog.server.metadata.state import MetadataState

_CHECKED_RECORDS: Final = 200
_LIKELY_ODDS: Final = 256

_log = get_logger(__name__)


class KeyPlacement:
    """What a node knows of the partitioners of its topics."""

    def __init__(self, metadata: MetadataState, new_client: Callable[[], AsyncClient]) -> None:
        self._metadata = metadata
        self._new_client = new_client
        self._is_native: dict[str, tuple[tuple[TopicId, int], bool]] = {}
        """By topic: its id and number of partitions, and what was decided for these."""

    def applies_to(self, topic: str) -> bool:
        """Whether :meth:`check` may refuse a batch of this topic."""
        if not self._metadata.has_topic(topic):
            return False
        found = self._metadata.topic(topic)
        has_keys = found.config.cleanup == COMPACT or found.config.key_index
        return has_keys and len(found.partitions) > 1 and self._decision(topic) is not False

    async def check(self, topic: str, partition: int, draft: Draft) -> None:
        """Raise InvalidRecord if the topic's keys are placed by CRC-32C, and those of the batch by
        one of Kafka's partitioners. Any other partition is the explicit choice of the program."""
        layout, is_native = self._layout(topic), self._decision(topic)
        _, count = layout
        sent = await _keys_of(draft, partition, count)
        if NATIVE in sent.fitting:
            return
        if is_native is None:
            async with self._new_client() as client:
                stored = await sample_keys(client._fetch_calls, topic, count)
            is_native = NATIVE in stored.fitting and _looks_native(stored, sent, draft)
            # After an accepted batch, CRC-32C no longer fits a small topic.
            if stored.is_certain or not (is_native and sent.fitting):
                self._remember(topic, layout, is_native and stored.is_certain)
        if is_native and sent.fitting:
            _log.warning("misplaced_keys_refused", topic=topic, partitioner=sent.fitting[0])
            raise InvalidRecord(
                f"topic {topic!r} has its keys in partition crc32c(key) % {count}, and this "
                f"client's {sent.fitting[0]} chooses another one, where a record would not replace "
                "them: pass that partition, or use a quorumlog producer"
            )

    def _layout(self, topic: str) -> tuple[TopicId, int]:
        return self._metadata.topic_id(topic), self._metadata.partition_count(topic)

    def _decision(self, topic: str) -> bool | None:
        layout, is_native = self._is_native.get(topic, (None, None))
        return is_native if layout == self._layout(topic) else None

    def _remember(self, topic: str, layout: tuple[TopicId, int], is_native: bool) -> None:
        has_topic = self._metadata.has_topic
        self._is_native = {name: it for name, it in self._is_native.items() if has_topic(name)}
        self._is_native[topic] = layout, is_native


async def _keys_of(draft: Draft, partition: int, partition_count: int) -> KeySample:
    """The first keys of the batch, which are enough to tell its partitioner."""
    sent = KeySample(partition_count)
    batch = draft.stamp(0, 0, 0, 0)
    await defer_if_long(Work.BULK_WRITE)
    for record in islice(decode_records(batch.header, batch.body), _CHECKED_RECORDS):
        if record.key:
            sent.add(record.key, partition)
    return sent


def _looks_native(stored: KeySample, sent: KeySample, draft: Draft) -> bool:
    """Whether native producers have placed the ``stored`` keys, which fit CRC-32C."""
    # In a topic that translates Kafka's batches, all have the native format.
    has_native_batch = stored.has_native_batch and bool(draft.codec & CODEC_KAFKA)
    may_be_own = not set(stored.fitting).isdisjoint(sent.fitting)
    if (stored.has_kafka_batch or may_be_own) and not has_native_batch:
        return False
    if stored.is_kafka_first and may_be_own:
        return False
    if has_native_batch and stored.keys and not stored.is_kafka_first:
        return True
    if stored.is_certain:
        return True
    # A few keys can fit by chance, so that takes two further signs.
    has_same_key = not stored.keys.isdisjoint(sent.keys)
    return has_native_batch + has_same_key + (stored.odds >= _LIKELY_ODDS) >= 2
