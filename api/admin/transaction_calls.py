"""Lists and aborts the open Kafka transactions for operators: two calls of ``Tables``.

The coordinator answers both. The node that the client has called removes from a list what that
client may not describe.
"""

from collections.abc import Callable
from typing import Final

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._shared.permissions.rules import DESCRIBE, GROUP, TOPIC, TRANSACTIONAL_ID
from quorumlog.protocol._pb import table_pb2 as pb
from quorumlog.protocol.transaction_keys import Entry
from quorumlog.server.access.call_rules import Need
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.transactions.coordinator import Coordinator
from quorumlog.types import RaftGroupId

_PAGE_BYTES: Final = 256 * 1024


async def list_open(
    coordinator: Coordinator, metadata: MetadataState, request: pb.ListTransactionsRequest
) -> pb.ListTransactionsResponse:
    """A page of all open transactions. They are in the order of their producer ids, because a
    transactional id as the cursor could be one that the caller may not see."""
    table = await coordinator.led()
    await table.confirmed(coordinator.replica.state.end)
    later = sorted(
        (entry.producer_id, transactional_id, entry)
        for transactional_id, entry in table.open.items()
        if entry.producer_id > request.cursor and request.transactional_id in ("", transactional_id)
    )
    page, size_bytes = pb.ListTransactionsResponse(), 0
    for producer_id, transactional_id, entry in later:
        page.transactions.append(_described(metadata, transactional_id, entry))
        size_bytes += page.transactions[-1].ByteSize()
        if size_bytes >= _PAGE_BYTES:
            page.cursor = producer_id
            break
        await defer_if_long(Work.REQUEST)
    return page


def _described(metadata: MetadataState, transactional_id: str, entry: Entry) -> pb.KafkaTransaction:
    described = pb.KafkaTransaction(
        transactional_id=transactional_id,
        revision=entry.after_revision,
        began_ms=entry.began_wall_ms,
        timeout_ms=entry.timeout_ms,
        groups=entry.groups,
    )
    for group in map(RaftGroupId, entry.partitions):
        if (partition := metadata.group(group)) is not None:
            described.topics[metadata.topic_of(group).name].partitions.append(partition.partition)
    return described


def keep_visible(page: pb.ListTransactionsResponse, allows: Callable[[Need], bool]) -> None:
    """Remove the transactions, topics and groups that the caller may not describe."""
    for number in reversed(range(len(page.transactions))):
        each = page.transactions[number]
        if not allows((DESCRIBE, TRANSACTIONAL_ID, each.transactional_id)):
            del page.transactions[number]
            continue
        hidden = [topic for topic in each.topics if not allows((DESCRIBE, TOPIC, topic))]
        groups = [group for group in each.groups if allows((DESCRIBE, GROUP, group))]
        each.hidden += len(hidden) + len(each.groups) - len(groups)
        each.groups[:] = groups
        for topic in hidden:
            del each.topics[topic]
