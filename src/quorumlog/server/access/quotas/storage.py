"""Enforces the quota ``stored_bytes``: refuses writes for a subject that stores too much.

The partitions of a quota's subject lie on many nodes, and asking them all before each write would
be far too slow. So each node keeps an estimate::

    used = the sizes that all nodes last reported + what this node has accepted since

1. While some quota has ``stored_bytes``, ``Storage.run`` asks all nodes for their sizes, about once
   a second.
2. Before the leader of a partition appends, it calls ``Storage.admit``. That refuses the write if
   the estimate has reached the limit, and otherwise adds the write to the estimate.

A subject can therefore exceed its limit: by the write that crosses it, and by what other nodes have
accepted since the last measurement.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from typing import Any, Final

from quorumlog.errors import QuotaExceeded
from quorumlog.protocol.quotas import STORED_BYTES
from quorumlog.server.metadata.model import Topic
from quorumlog.server.metadata.proposer import wait_for_metadata
from quorumlog.server.metadata.quotas import GROUP_TABLES
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.status.reports.usage import Usage, largest_replicas
from quorumlog.types import NodeId, RaftGroupId

_INTERVAL_S: Final = 1.0
"""The pause between two measurements in a small cluster."""
_NODES_PER_FURTHER_SECOND: Final = 10
_PARTITIONS_PER_FURTHER_SECOND: Final = 1000
"""Each node asks all others about all partitions, so the pause grows with the cluster."""
_IDLE_S: Final = 3600.0
"""The time limit of one wait for a quota to be set. The wait is then repeated."""

Survey = Callable[[], Awaitable[Mapping[NodeId, Usage]]]
"""Asks all nodes for their sizes, and returns the reports of those that answer."""


class Storage:
    """One node's estimate of the bytes that each subject stores in the whole cluster.

    Attributes:
        used: by subject, the bytes of the last measurement, and what this node has accepted since.
    """

    def __init__(self, metadata: MetadataState) -> None:
        self.used: Counter[str] = Counter()
        self._metadata = metadata
        self._sizes: dict[RaftGroupId, int] = {}
        """The last known bytes of each partition, by its Raft group."""
        self._accepted: Counter[str] = Counter()
        """By subject, all bytes that this node has ever admitted. Only differences are used."""

    def admit(self, topic: Topic, size_bytes: int) -> None:
        """Count bytes that are about to be written to ``topic``. Raises QuotaExceeded if one of its
        subjects has reached its limit."""
        quotas, policy = self._metadata.quotas, self._metadata.policy
        limited: dict[str, int] = {}
        for subject in quotas.subjects_of(topic):
            limit = quotas.limits_of(subject, policy).get(STORED_BYTES)
            if limit is not None:
                limited[subject] = limit
        for subject, limit in limited.items():
            if self.used[subject] >= limit:
                raise QuotaExceeded(
                    f"{subject} stores {self.used[subject]} bytes on disks and in object storage, "
                    f"and its quota is {limit}, so {topic.name!r} takes no more: delete records, "
                    "purge deleted topics, or ask an operator to raise the quota",
                    subject,
                    STORED_BYTES,
                )
        # A second loop, so that a write that one subject refuses counts for none.
        for subject in limited:
            self.used[subject] += size_bytes
            self._accepted[subject] += size_bytes

    def admit_commands(self, table: str, commands: Iterable[Any]) -> None:
        """Call :meth:`admit` for what the commands of ``table`` write, to it and to other topics.

        Deletions, leases and the positions of consumer groups are always accepted. A tenant at its
        limit needs them to free space and to keep consuming.
        """
        if not self._metadata.quotas.by_subject:
            return
        for command in commands:
            transaction = command.transaction
            self._admit_part(table, transaction.changes, records=())
            for part in transaction.parts:
                self._admit_part(part.topic, part.changes, part.records)

    def _admit_part(self, name: str, changes: Iterable[Any], records: Iterable[Any]) -> None:
        """Admit what a transaction writes to one topic or table."""
        # A change without a value is a deletion.
        written = [*records, *(change for change in changes if change.HasField("value"))]
        if written and self._metadata.has_topic(name) and not name.startswith(GROUP_TABLES):
            size_bytes = sum(message.ByteSize() for message in written)
            self.admit(self._metadata.topic(name), size_bytes)

    async def run(self, survey: Survey) -> None:
        """Measure again and again while some quota limits stored bytes, until this is cancelled."""
        metadata = self._metadata
        while True:
            if await wait_for_metadata(metadata, self._is_needed, _IDLE_S):
                await self.measure(survey)
                further_s = (
                    len(metadata.nodes()) // _NODES_PER_FURTHER_SECOND
                    + len(self._sizes) // _PARTITIONS_PER_FURTHER_SECOND
                )
                await asyncio.sleep(_INTERVAL_S + further_s)

    async def measure(self, survey: Survey) -> None:
        """Ask all nodes for their sizes, and compute :attr:`used` again.

        A partition that no node reports keeps its last size: its nodes are down, or its topic is
        deleted, but still on their disks.
        """
        accepted_before = self._accepted.copy()
        sizes = self._sizes | self._sizes_in((await survey()).values())
        # The reports may lack what this node accepted while it waited for them. So those bytes
        # stay in the estimate, even if that counts some of them twice until the next measurement.
        self.used = self._accepted - accepted_before
        # Starting from the metadata drops the sizes of the partitions that were purged.
        self._sizes = {}
        metadata = self._metadata
        kept_topics = [deleted.topic for deleted in metadata.deleted_topics()]
        for topic in (*metadata.topics(), *kept_topics):
            topic_sizes = {
                partition.group: sizes.get(partition.group, 0) for partition in topic.partitions
            }
            self._sizes |= topic_sizes
            for subject in metadata.quotas.subjects_of(topic):
                self.used[subject] += sum(topic_sizes.values())

    def _sizes_in(self, reports: Collection[Usage]) -> dict[RaftGroupId, int]:
        """The size of each partition: its largest replica, and its objects in the bucket."""
        sizes = largest_replicas(reports)
        for group in sizes:
            sizes[group] += max(report.uploaded.get(group, 0) for report in reports)
        return sizes

    def _is_needed(self) -> bool:
        return any(STORED_BYTES in limits for limits in self._metadata.quotas.by_subject.values())
