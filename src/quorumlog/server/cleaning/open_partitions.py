"""The open partitions of this node, for reconcilers that work on each of them in turn.

Retention, compaction and uploads share three needs, which this module serves: a list of the
replicas that can be worked on, the isolation of one partition's errors from the others, and a last
check before records are deleted. That check is needed because a leader decides by its own copy of
the topic's settings, which may be old. So a reconciler collects its decisions as :class:`Deletion`,
and :meth:`OpenPartitions.propose_confirmed` proposes those that still hold.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import NamedTuple

from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog.errors import (
    Closed,
    Corrupt,
    InvariantViolation,
    LogFenced,
    QuorumlogError,
    StorageError,
    Unavailable,
)
from quorumlog.protocol.topic_config import TopicConfig
from quorumlog.replication.host import GroupHost
from quorumlog.replication.replica import Replica
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.partition.machine import PartitionMachine
from quorumlog.types import NodeId, RaftGroupId

_log = get_logger(__name__)


class OpenPartition(NamedTuple):
    """One open replica, with its topic's settings. ``name`` is ``topic/number``."""

    name: str
    config: TopicConfig
    replica: Replica
    machine: PartitionMachine


class Deletion(NamedTuple):
    """A command that deletes records by the settings of ``partition``, before it is proposed.

    ``term`` is the term of the partition's Raft group in which this node has decided it.
    """

    partition: OpenPartition
    term: int
    propose: Callable[[], None]


@dataclass(slots=True)
class Cleaned:
    """What retention and compaction have done since the node started."""

    expired_records: int = 0
    removed_bytes: int = 0
    compacted_records: int = 0
    compacted_bytes: int = 0
    failures: int = 0


class OpenPartitions:
    """A live view of the partitions whose replicas are open and not fenced. Iterate over it
    with ``async for``."""

    def __init__(
        self,
        node_id: NodeId,
        host: GroupHost,
        metadata: MetadataState,
        confirm: Callable[[], Awaitable[bool]],
    ) -> None:
        """``confirm`` waits until ``metadata`` is up to date, and returns whether it is."""
        self.cleaned = Cleaned()
        self._node_id = node_id
        self._host = host
        self._metadata = metadata
        self._confirm = confirm

    def __aiter__(self) -> AsyncIterator[OpenPartition]:
        groups = [partition.group for _, partition in self._metadata.groups_of(self._node_id)]
        return _Pass(groups, self._find)

    def _find(self, group: RaftGroupId) -> OpenPartition | None:
        """The partition of ``group`` as it is now; None if it is deleted, closed or fenced."""
        partition, replica = self._metadata.group(group), self._host.replicas.get(group)
        if partition is None or replica is None or replica.failure is not None:
            return None
        machine = replica.state_machine
        if not isinstance(machine, PartitionMachine):
            replica.fail(InvariantViolation(f"Raft group {group} is not a partition"))
            return None
        topic = self._metadata.topic_of(group)
        return OpenPartition(f"{topic.name}/{partition.partition}", topic.config, replica, machine)

    async def propose_confirmed(
        self, deletions: Sequence[Deletion], failed_event: str, *, is_urgent: bool = False
    ) -> None:
        """Propose the ``deletions`` whose settings are still in force. So no record is deleted by
        a setting that an operator had changed before this call.

        If the settings cannot be confirmed and the call ``is_urgent``, the known ones count. That
        does not apply to partitions with records in the bucket: deleting those frees no disk."""
        if not deletions:
            return
        if not await self._confirm():
            deletions = [
                deletion for deletion in deletions if not _has_uploaded(deletion.partition)
            ]
            if not is_urgent or not deletions:
                return
            _log.warning("retention_not_confirmed", partitions=len(deletions))
        for partition, term, propose in deletions:
            replica = partition.replica
            # During the wait, the topic may have been deleted, or another node may have led.
            if self._metadata.group(replica.group) is None or replica.core.term != term:
                continue
            if self._metadata.topic_of(replica.group).config == partition.config:
                with self.isolated(replica, failed_event):
                    propose()

    @contextmanager
    def isolated(self, replica: Replica, failed_event: str) -> Iterator[None]:
        """Handle every error of the block, so that it does not affect the other partitions."""
        try:
            yield
        except (Closed, LogFenced, Unavailable):
            pass  # the replica is being closed, or another node leads the partition now
        except InvariantViolation as error:
            replica.fail(error)
        except Corrupt as error:
            replica.reads.report(error)
        except (QuorumlogError, OSError) as error:
            if isinstance(error, StorageError):  # perhaps a sector that cannot be read
                replica.reads.report(error)
            self.cleaned.failures += 1
            _log.warning(failed_event, group=replica.group, error=str(error))
        except Exception as error:
            # A bug: fence this replica, and continue with the other partitions.
            replica.fail(error)


class _Pass(AsyncIterator[OpenPartition]):
    """One iteration over the partitions, with pauses for other tasks. It is no generator, because
    the event loop would have to close that of a cancelled reconciler."""

    def __init__(
        self, groups: Sequence[RaftGroupId], find: Callable[[RaftGroupId], OpenPartition | None]
    ) -> None:
        self._groups = iter(groups)
        self._find = find

    async def __anext__(self) -> OpenPartition:
        for group in self._groups:
            await defer_if_long(Work.MAINTENANCE)
            partition = self._find(group)
            if partition is not None:
                return partition
        raise StopAsyncIteration


def _has_uploaded(partition: OpenPartition) -> bool:
    catalog = partition.machine.catalog
    return catalog is not None and catalog.has_records
