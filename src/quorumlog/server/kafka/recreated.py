"""Makes Kafka's clients forget the leader epochs of a topic that was deleted and created again.

librdkafka remembers the epoch of a partition by the topic's name, and ignores every leader with a
lower one, even if the topic has a new id. Its producers and consumers then stall for good. Kafka
begins each partition at epoch 0, so that happens there only after a leader has moved. Here the
epoch is the Raft term, which can differ after the very first election.

A leader without an epoch is always accepted, and clears the remembered one. So Metadata shows no
epochs for a while after a name is used again, which lets every running client ask once. Clients
need no epoch to read correctly, because no election removes records that they have read.
"""

import asyncio
from contextlib import suppress
from typing import Final

from quorumlog.errors import Unavailable
from quorumlog.server.broker.roles.cluster import MetadataBroker
from quorumlog.server.metadata.events import Change, PartitionAdded, PartitionRemoved

WITHOUT_EPOCHS_S: Final = 900.0
"""By default, librdkafka asks for metadata every 5 minutes, and keeps it for three times that."""

_MAX_NAMES: Final = 10_000
"""Of deleted topics, and of those that were created again. The oldest are forgotten."""


class RecreatedTopics:
    """The names that this node has seen deleted, and when they were used again."""

    def __init__(self, broker: MetadataBroker) -> None:
        self._broker = broker
        self._deleted_s: dict[str, float] = {}
        self._recreated_s: dict[str, float] = {}
        broker.known_metadata.on_change(self._metadata_changed)

    def hides_epochs(self, name: str) -> bool:
        recreated_s = self._recreated_s.get(name)
        return recreated_s is not None and _now_s() - recreated_s < WITHOUT_EPOCHS_S

    def _metadata_changed(self, change: Change) -> None:
        if not isinstance(change, PartitionAdded | PartitionRemoved):
            return
        topic = change.topic
        if change.partition.partition != 0 or topic.config.table:
            return
        if isinstance(change, PartitionRemoved):
            _note(self._deleted_s, topic.name)
            return
        with suppress(Unavailable):
            metadata = self._broker.metadata  # raises while a start applies old commands
            # The metadata also knows the topics that were deleted before this node started.
            kept = (deleted.topic.name for deleted in metadata.deleted_topics())
            if topic.name in self._deleted_s or topic.name in kept:
                _note(self._recreated_s, topic.name)


def _note(times_s: dict[str, float], name: str) -> None:
    """Enter ``name`` as the newest."""
    times_s.pop(name, None)
    times_s[name] = _now_s()
    if len(times_s) > _MAX_NAMES:
        del times_s[next(iter(times_s))]


def _now_s() -> float:
    return asyncio.get_running_loop().time()
