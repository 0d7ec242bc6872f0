"""EndTxn: commits or aborts the transaction of a producer.

The response leaves when the decision is committed. As in Kafka, the partitions and the groups learn
it a moment later. From version 5 on, each end raises the epoch, and the response has the new one.

An earlier version does not say which transaction it means. So a request whose client has closed the
connection is dropped: the client may have repeated it, and begun its next transaction.
"""

from typing import Final

from quorumlog._shared.permissions.rules import WRITE
from quorumlog.errors import QuorumlogError
from quorumlog.protocol.transaction_keys import Producer
from quorumlog.server.kafka.call import CHECKED, Api, Call
from quorumlog.server.kafka.groups.calls import check_connected
from quorumlog.server.kafka.transactions import calls
from quorumlog.server.kafka.wire.messages.end_txn import EndTxnRequest, EndTxnResponse

_RAISES_EPOCH_FROM: Final = 5


async def _handle(call: Call, request: EndTxnRequest) -> EndTxnResponse:
    calls.check_id(call, WRITE, request.transactional_id)
    check_connected(call)
    with calls.at_coordinator(call, knows_fenced_from=2).applied():
        producer = await call.node.transactions.coordinator().end(
            request.transactional_id,
            Producer(request.producer_id, request.producer_epoch),
            is_commit=request.committed,
            raises_epoch=call.version >= _RAISES_EPOCH_FROM,
        )
    return EndTxnResponse(producer_id=producer.id, producer_epoch=producer.epoch)


def _refuse(_: EndTxnRequest, error: QuorumlogError) -> EndTxnResponse:
    return EndTxnResponse(error_code=calls.code_at_coordinator(error))


API: Final = Api(EndTxnRequest, CHECKED, _handle, _refuse)
