"""What clients are told about a partition that ends in a hole (docs/design/read-path.md).

A hole is a run of offsets whose records compaction has removed. Compaction keeps the last record of
a partition, but that of release 0.3 and that of embedded logs remove a last tombstone. Programs
that wait for the end of such a partition get there in one of two ways:

- A fetch in the hole returns a transaction marker at the last offset.
- The partition is reported to end after its last remaining record.

A *marker* is the batch with which Kafka ends a transaction: it has an offset, but no record for the
program. Each way harms some clients, so Fetch and ListOffsets decide by the version of the request.

For a client that asks for committed transactions, aborted records are a hole too. In a partition
that has had transactions, it gets the marker with any version, as it would from Kafka.
"""

from typing import Final

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog.errors import Corrupt, OffsetOutOfRange
from quorumlog.server.kafka.batches import outgoing
from quorumlog.server.kafka.call import KafkaNode
from quorumlog.server.partition.values import Isolation

STEP_BYTES: Final = 64 * 1024
"""The size of one read in a hole, which may contain many headers and commands."""

# The first version of Fetch whose clients get a marker, and the first of ListOffsets that has
# leader epochs.
_FETCH_WITH_MARKERS: Final = 11
_LIST_OFFSETS_WITH_EPOCHS: Final = 4
_READ_COMMITTED: Final = 1
"""The ``isolation_level`` of a request that asks only for committed transactions."""

_STABLE, _ALL = Isolation.STABLE, Isolation.ALL  # an attribute of an enum is slow


def isolation_of(isolation_level: int) -> Isolation:
    return _STABLE if isolation_level == _READ_COMMITTED else _ALL


def skips_markers(fetch_version: int) -> bool:
    """Whether a client hides a marker from its program. kafka-go and kafka-python 2.0, which use
    older versions, deliver it as a record."""
    return fetch_version >= _FETCH_WITH_MARKERS


def needs_last_record(list_offsets_version: int, isolation_level: int) -> bool:
    """Whether a client is told that a partition ends after its last remaining record.

    Faust, for example, waits for a record, and a marker does not help it. But other programs take
    an end before their position for a loss of data. They get the true end if they ask with leader
    epochs, or for committed transactions, whose readers expect a marker at the end.
    """
    return list_offsets_version < _LIST_OFFSETS_WITH_EPOCHS and isolation_level != _READ_COMMITTED


async def end_of_records(node: KafkaNode, topic: str, partition: int, offsets: range) -> int:
    """The offset after the last record in ``offsets``, or their start if they have no record.

    ``offsets`` must end at the high watermark. Reads nothing unless the partition is compacted up
    to there. The records of all transactions count. Raises as ``ReadBroker.fetch``.
    """
    if node.reads.compacted_to(topic, partition) < offsets.stop:
        return offsets.stop
    # A bisection. The end is at least `low`, and no record has an offset from `high` on.
    # A request for the end must not depend on the bucket, so a hole there counts as records.
    low = max(offsets.start, node.reads.local_start(topic, partition))
    high = offsets.stop
    probe = high - 1  # almost always, this record is there
    while low < high:
        try:
            found = await _end_of_next_records(node, topic, partition, range(probe, high))
        except OffsetOutOfRange as error:
            if probe >= error.start:
                raise
            found = error.start  # retention has passed the search
        except Corrupt:
            found = probe + 1  # the records before a lost batch stay readable
        if found is None:
            high = probe
        else:
            low = found
        probe = (low + high) // 2
    return min(low, offsets.stop)


async def _end_of_next_records(
    node: KafkaNode, topic: str, partition: int, offsets: range
) -> int | None:
    """The offset after some of the first records from the start of ``offsets`` on. None: they have
    no record.

    It stops at the first read that finds a record, so the result is only a lower bound for the end.
    """
    offset = offsets.start
    while offset < offsets.stop:
        await defer_if_long(Work.READ)
        fetched = await node.reads.fetch(topic, partition, offset, STEP_BYTES, 0, isolation=_ALL)
        end = outgoing.end_of_records(fetched.data)
        if end > offset:
            return end
        offset = fetched.next_offset
    return None
