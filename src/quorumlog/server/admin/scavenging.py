"""Scavenges or compacts a partition now, at its leader, and tells how far that has come.

:func:`begin` commits the command that ``cleaning/compaction.py`` would commit later, and the
replicas and the erasure carry it out as always. So nothing has to remember the request, and any
later leader answers :func:`progress`.
"""

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Final, NamedTuple

from quorumlog._base.quoting import command_line
from quorumlog._base.runtime.scheduler import Work
from quorumlog.errors import InvalidArgument, OutcomeUnknown, Unavailable
from quorumlog.log.format.batch import Batch, Kind
from quorumlog.log.key_index.truncation import truncation_of
from quorumlog.protocol.advice import SLOW_COMMIT
from quorumlog.protocol.topic_config import COMPACT, SCAVENGE, TopicConfig
from quorumlog.protocol.topic_id import TopicId
from quorumlog.server.admin.metadata_commands import catch_up
from quorumlog.server.broker.roles.admin import AdminBroker
from quorumlog.server.metadata.state import MetadataState, names_of
from quorumlog.server.partition.compaction_state import CompactionState
from quorumlog.server.partition.leader import LedPartition
from quorumlog.server.partition.uploaded import wait_until_stable
from quorumlog.types import Index, Offset

_COMMIT_TIMEOUT_S: Final = 10.0
_TRANSACTION_WAIT_S: Final = 1.0
_READ_BYTES: Final = 64 * 1024


class Begun(NamedTuple):
    """The fields are those of ``ScavengeResponse``."""

    before_offset: int
    ends_in_truncation: bool


class Progress(NamedTuple):
    """The fields are those of ``GetScavengeProgressResponse``."""

    cleaning: Sequence[str] = ()
    missing: Sequence[str] = ()
    in_bucket: bool = False
    former_folders: Sequence[str] = ()


async def begin(broker: AdminBroker, topic: str, partition: int, topic_id: TopicId) -> Begun:
    """Let the replicas remove what was deleted before this call.

    Raises:
        InvalidArgument, UnsafeChange: the settings of the topic forbid it.
        NotLeader, Unavailable, OutcomeUnknown, DiskFull
    """
    led = broker.led(topic, partition, topic_id)
    if not await catch_up(broker):
        raise Unavailable(f"the settings of topic {topic!r} cannot be confirmed: try again")
    await led.read_barrier()
    await _await_transactions(led, topic, partition)
    end, applied = Offset(led.readable[1]), led.replica.applied_index
    cleanup = _checked_cleanup(broker.metadata, topic, partition, led)
    if end > _ordered_to(led):
        await _commit(led, cleanup, end, applied)
    return Begun(end, cleanup == SCAVENGE and await _ends_in_truncation(broker, led, applied))


async def progress(
    broker: AdminBroker, topic: str, partition: int, topic_id: TopicId, offset: int
) -> Progress:
    """Where records remain that were deleted before ``offset``. The work on them starts at once,
    instead of after its interval."""
    led = broker.led(topic, partition, topic_id)
    replica = led.replica
    if offset > _ordered_to(led):
        raise InvalidArgument(
            f"{topic}/{partition} is not scavenged up to offset {offset}: call Scavenge first"
        )
    if unclean := await broker.clean_points.not_clean(replica, offset):
        missing = [node for node in unclean if node != broker.node_id and not replica.answers(node)]
        return Progress(
            [names_of(broker.metadata, [node]) for node in unclean if node not in missing],
            [names_of(broker.metadata, [node]) for node in missing],
        )
    if not broker.hurry_erasure(led.group, offset):
        return Progress(in_bucket=True)
    catalog = led.machine.catalog
    return Progress(former_folders=catalog.erasure.former_folders if catalog else ())


async def _await_transactions(led: LedPartition, topic: str, partition: int) -> None:
    """Compaction ends at the first open transaction, and a deletion may be behind that."""
    end = led.replica.high_watermark.value
    await wait_until_stable(led.replica, end - 1, _TRANSACTION_WAIT_S)
    _, stable_offset = led.readable
    if stable_offset < end:
        raise Unavailable(
            f"a Kafka transaction is open in {topic}/{partition} from offset {stable_offset} on: "
            "try again when it has ended"
        )


def _checked_cleanup(metadata: MetadataState, name: str, partition: int, led: LedPartition) -> str:
    """The cleanup of the topic, if it may run now."""
    metadata.partition(name, partition)  # raises if the topic was deleted meanwhile
    config = metadata.topic_of(led.group).config
    catalog = led.machine.catalog
    has_objects = catalog is not None and catalog.has_records
    if config.table:
        raise InvalidArgument(f"topic {name!r} is a table, which compacts itself")
    if config.cleanup == SCAVENGE:
        return SCAVENGE
    if config.cleanup != COMPACT:
        alter = command_line("quorumlog topic alter {} --cleanup scavenge", name)
        advice = (
            f"for an event store, run `{alter}` first, which is permanent"
            if config.key_index
            else "`quorumlog topic trim` deletes its oldest records"
        )
        raise InvalidArgument(f"topic {name!r} has cleanup delete, so it keeps all keys: {advice}")
    if has_objects:
        raise InvalidArgument(
            f"topic {name!r} has records in object storage, which cleanup compact does not change: "
            "`quorumlog topic trim` deletes them"
        )
    if config.min_compaction_lag_ms > TopicConfig().min_compaction_lag_ms:
        # The readers of such a topic count on every update of a key, not only on deleted ones.
        raise InvalidArgument(
            f"topic {name!r} keeps replaced records for {config.min_compaction_lag_ms} ms, which "
            "is longer than the default: lower its min_compaction_lag_ms first"
        )
    return config.cleanup


async def _commit(led: LedPartition, cleanup: str, end: Offset, applied: Index) -> None:
    if cleanup == SCAVENGE:
        state = CompactionState(scavenged_to=end, commands_through=applied)
    else:
        state = CompactionState(compacted_to=end, commands_through=applied)
    try:
        async with asyncio.timeout(_COMMIT_TIMEOUT_S):
            await led.append(led.machine.compaction_draft(state))
    except TimeoutError:
        raise OutcomeUnknown(
            f"the command was not committed within {_COMMIT_TIMEOUT_S:g} s: {SLOW_COMMIT}"
        ) from None


def _ordered_to(led: LedPartition) -> int:
    state = led.machine.compaction
    return max(state.compacted_to, state.scavenged_to)


async def _ends_in_truncation(broker: AdminBroker, led: LedPartition, last_index: int) -> bool:
    """Whether a truncation follows the last record, among the batches through ``last_index``. The
    command names an offset, so it cannot include such a truncation."""
    index = last_index + 1
    while batches := await _batches_before(broker, led, index):
        for batch in reversed(batches):
            if batch.header.record_count:
                return False
            if batch.header.kind is Kind.COMMAND and truncation_of(batch.body) is not None:
                return True
        index = batches[0].header.index
    return False


async def _batches_before(broker: AdminBroker, led: LedPartition, index: int) -> Sequence[Batch]:
    """The last batches before ``index``, from the disk or the bucket. None are left: empty."""
    log, catalog = led.replica.log, led.machine.catalog
    if index > log.start_index:
        read = partial(log.batches_before, index, _READ_BYTES)
        if batches := await led.replica.read(read, Work.REQUEST):
            return batches
    if catalog is None or not catalog.has_records:
        return ()
    index = min(index, catalog.recent[-1].next_index)
    found = await broker.bucket_reader.batches_from(catalog, index - 1)
    return [batch for batch in found if batch.header.index < index]
