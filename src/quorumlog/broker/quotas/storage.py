"""Refuses writes to the topics of a subject that has reached its ``stored_bytes``."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from typing import Any, Final

from quorumlog.broker.metadata.levels import LEVEL_0_4
from quorumlog.broker.metadata.model import Topic
from quorumlog.broker.metadata.proposer import wait_for_metadata
from quorumlog.broker.metadata.quotas import GROUP_TABLES
from quorumlog.broker.metadata.state import MetadataState
from quorumlog.broker.reports.usage import Usage, largest_replicas
from quorumlog.errors import QuotaExceeded
from quorumlog.protocol.quotas import STORED_BYTES
from quorumlog.types import NodeId, RaftGroupId

_INTERVAL_S: Final = 1.0
_NODES_S: Final = 10
_PARTITIONS_S: Final = 1000
"""Each node asks all others. So the interval grows by a second for these numbers."""
_IDLE_S: Final = 3600.0

Survey = Callable[[], Awaitable[Mapping[NodeId, Usage]]]


class Storage:
    """
    Attributes:
        used: by subject, the bytes of the last measurement, and what this node has accepted since.
    """

    def __init__(self, metadata: MetadataState) -> None:
        self.used: Counter[str] = Counter()
        self._metadata = metadata
        self._sizes: dict[RaftGroupId, int] = {}
        self._accepted: Counter[str] = Counter()

    def admit(self, topic: Topic, size_bytes: int) -> None:
        """Count bytes that are about to be written. Raises QuotaExceeded."""
        quotas, policy = self._metadata.quotas, self._metadata.policy
        limited = {
            subject: limit
            for subject in quotas.subjects_of(topic)
            if (limit := quotas.limits_of(subject, policy).get(STORED_BYTES)) is not None
        }
        for subject, limit in limited.items():
            if self.used[subject] >= limit:
                where = " on disks and in object storage" if self._counts_objects else ""
                raise QuotaExceeded(
                    f"{subject} stores {self.used[subject]} bytes{where}, and its quota is "
                    f"{limit}, so {topic.name!r} takes no more: delete records, purge deleted "
                    "topics, or ask an operator to raise the quota",
                    subject,
                    STORED_BYTES,
                )
        for subject in limited:
            self.used[subject] += size_bytes
            self._accepted[subject] += size_bytes

    def admit_commands(self, table: str, commands: Iterable[Any]) -> None:
        """As :meth:`admit`, for the commands of a table. Deletions, leases and the positions of
        groups are always accepted."""
        metadata = self._metadata
        if not metadata.quotas.by_subject:
            return
        for transaction in (command.transaction for command in commands):
            parts = [(it.topic, it.changes, it.records) for it in transaction.parts]
            for name, changes, records in [(table, transaction.changes, ()), *parts]:
                values = [*records, *(each for each in changes if each.HasField("value"))]
                if values and metadata.has_topic(name) and not name.startswith(GROUP_TABLES):
                    self.admit(metadata.topic(name), sum(each.ByteSize() for each in values))

    async def run(self, survey: Survey) -> None:
        """Measure while a quota needs that, until this is cancelled."""
        metadata = self._metadata
        while True:
            if await wait_for_metadata(metadata, self._is_needed, _IDLE_S):
                await self.measure(survey)
                cluster_s = len(metadata.nodes()) // _NODES_S + len(self._sizes) // _PARTITIONS_S
                await asyncio.sleep(_INTERVAL_S + cluster_s)

    async def measure(self, survey: Survey) -> None:
        """A partition that no node reports keeps its last size: its nodes are down, or its topic
        is deleted, but still on their disks."""
        before = self._accepted.copy()
        sizes = self._sizes | self._sizes_in((await survey()).values())
        # The reports may lack what was accepted meanwhile.
        self.used, self._sizes = self._accepted - before, {}
        metadata = self._metadata
        for topic in (*metadata.topics(), *(each.topic for each in metadata.deleted_topics())):
            own = {each.group: sizes.get(each.group, 0) for each in topic.partitions}
            self._sizes |= own
            for subject in metadata.quotas.subjects_of(topic):
                self.used[subject] += sum(own.values())

    def _sizes_in(self, reports: Collection[Usage]) -> dict[RaftGroupId, int]:
        """The size of each partition: its largest replica, and its objects in the bucket."""
        sizes = largest_replicas(reports)
        if self._counts_objects:
            for group in sizes:
                sizes[group] += max(each.uploaded.get(group, 0) for each in reports)
        return sizes

    @property
    def _counts_objects(self) -> bool:
        """Release 0.3 counts only the disks. So that a tenant is not refused in the middle of an
        upgrade, objects count when the operator has raised the feature level."""
        return self._metadata.has_level(LEVEL_0_4)

    def _is_needed(self) -> bool:
        return any(STORED_BYTES in each for each in self._metadata.quotas.by_subject.values())
