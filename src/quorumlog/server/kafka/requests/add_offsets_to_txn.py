"""AddOffsetsToTxn: an old client names a consumer group before its transaction commits offsets.

The offsets themselves follow in a TxnOffsetCommit to the coordinator of the group.
"""

from typing import Final

from quorumlog._shared.permissions.rules import WRITE
from quorumlog.errors import QuorumlogError
from quorumlog.protocol.transaction_keys import Producer
from quorumlog.server.kafka.call import CHECKED, Api, Call
from quorumlog.server.kafka.groups.calls import check_connected, checked_table
from quorumlog.server.kafka.groups.names import group_code
from quorumlog.server.kafka.transactions import calls
from quorumlog.server.kafka.wire.messages.add_offsets_to_txn import (
    AddOffsetsToTxnRequest,
    AddOffsetsToTxnResponse,
)

_MAY_HANG: Final = 0
"""librdkafka sends this version, and may then need ``transactions/wake_ups.py``."""


async def _handle(call: Call, request: AddOffsetsToTxnRequest) -> AddOffsetsToTxnResponse:
    calls.check_id(call, WRITE, request.transactional_id)
    await checked_table(call, WRITE, request.group_id)
    check_connected(call)
    sender = Producer(request.producer_id, request.producer_epoch)
    with calls.at_coordinator(call, knows_fenced_from=2).applied():
        await call.node.transactions.coordinator().confirm(
            request.transactional_id, sender, (), [request.group_id], adds=True
        )
    if call.version == _MAY_HANG:
        wake_ups = call.node.transactions.wake_ups
        wake_ups.expect_offsets(request.transactional_id, call.peer.closing.begin, call.client_id)
    return AddOffsetsToTxnResponse()


def _refuse(_: AddOffsetsToTxnRequest, error: QuorumlogError) -> AddOffsetsToTxnResponse:
    return AddOffsetsToTxnResponse(error_code=group_code(error))


API: Final = Api(AddOffsetsToTxnRequest, CHECKED, _handle, _refuse)
