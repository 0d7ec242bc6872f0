"""Lists and aborts the open transactions of Kafka producers, for the command line.

Any node takes these calls, so the caller needs no permission to find the coordinator.
"""

from typing import TYPE_CHECKING, Final

from quorumlog.client.transport import TABLES_SERVICE
from quorumlog.protocol._pb import table_pb2 as pb

if TYPE_CHECKING:
    from quorumlog.client.client import AsyncClient

_DELIVERY_S: Final = 2.0
"""The coordinator waits this long for the partitions to get an abort."""


async def open_transactions(
    client: "AsyncClient", transactional_id: str = ""
) -> list[pb.KafkaTransaction]:
    """Return those that the caller may describe, oldest first. Without an id: of all ids."""
    request = pb.ListTransactionsRequest(transactional_id=transactional_id)
    found: list[pb.KafkaTransaction] = []
    while True:
        page = await client._nodes.call(
            TABLES_SERVICE + "ListTransactions",
            request,
            pb.ListTransactionsResponse,
            client._request_timeout_s,
        )
        found += page.transactions
        if not page.cursor:
            return sorted(found, key=lambda each: each.began_ms)
        request.cursor = page.cursor


async def abort_transaction(client: "AsyncClient", transaction: pb.KafkaTransaction) -> bool:
    """Abort this transaction, and never a later one of its id. Returns whether it was open."""
    request = pb.AbortTransactionRequest(
        transactional_id=transaction.transactional_id, revision=transaction.revision
    )
    response = await client._nodes.write(
        TABLES_SERVICE + "AbortTransaction",
        request,
        pb.AbortTransactionResponse,
        client._request_timeout_s,
        held_s=_DELIVERY_S,
    )
    return response.was_open
