"""InitProducerId: gives an idempotent producer its id.

Such a producer numbers its batches, and a partition recognizes a repeated batch by the id and the
number. After some errors, a producer sends its id to get a higher *epoch*, in which its numbers
begin at 0 again. It gets a new id instead, which has the same effect.

A producer with a transactional id sends this to the coordinator of transactions, and gets the next
epoch of that id. This fences the earlier producers of the id, and aborts their open transaction.
"""

from typing import Final

from quorumlog._shared.permissions.rules import WRITE
from quorumlog.errors import PermissionDenied, QuorumlogError
from quorumlog.protocol.transaction_keys import Producer
from quorumlog.server.access.call_rules import SOME_TOPIC
from quorumlog.server.kafka.call import CHECKED, Api, Call
from quorumlog.server.kafka.errors import Refusal
from quorumlog.server.kafka.groups.calls import check_connected
from quorumlog.server.kafka.transactions import calls
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.kafka.wire.messages.init_producer_id import (
    InitProducerIdRequest,
    InitProducerIdResponse,
)
from quorumlog.server.transactions.limits import MAX_TIMEOUT_MS


async def _handle(call: Call, request: InitProducerIdRequest) -> InitProducerIdResponse:
    if request.transactional_id is not None:
        return await _for_transactions(call, request, request.transactional_id)
    call.check((WRITE, SOME_TOPIC, ""))
    _sender_of(request)
    try:
        producer_id, epoch = await call.node.broker.allocate_producer()
    except QuorumlogError:
        # Raises CannotVouch at a node that is cut off, which the client would ask again for ever.
        await call.node.cluster.view()
        raise
    return InitProducerIdResponse(producer_id=producer_id, producer_epoch=epoch)


async def _for_transactions(
    call: Call, request: InitProducerIdRequest, transactional_id: str
) -> InitProducerIdResponse:
    calls.check_id(call, WRITE, transactional_id)
    sender, timeout_ms = _sender_of(request), request.transaction_timeout_ms
    if not 0 < timeout_ms <= MAX_TIMEOUT_MS:
        raise Refusal(
            Code.INVALID_TRANSACTION_TIMEOUT,
            f"transaction.timeout.ms must be 1 to {MAX_TIMEOUT_MS}, not {timeout_ms}",
        )
    check_connected(call)  # it would fence the producer that has repeated it
    with calls.at_coordinator(call, knows_fenced_from=4).applied():
        coordinator = call.node.transactions.coordinator()
        producer = await coordinator.initialize(transactional_id, sender, timeout_ms)
    return InitProducerIdResponse(producer_id=producer.id, producer_epoch=producer.epoch)


def _sender_of(request: InitProducerIdRequest) -> Producer | None:
    """The producer that asks for a new epoch, or None for a new one. Raises Refusal."""
    if (request.producer_id == -1) != (request.producer_epoch == -1):
        raise Refusal(Code.INVALID_REQUEST, "pass both a producer id and its epoch, or neither")
    if request.producer_id == -1:
        return None
    return Producer(request.producer_id, request.producer_epoch)


def _refuse(request: InitProducerIdRequest, error: QuorumlogError) -> InitProducerIdResponse:
    code = Code.COORDINATOR_LOAD_IN_PROGRESS  # all clients try again
    if isinstance(error, PermissionDenied):
        code = Code.CLUSTER_AUTHORIZATION_FAILED
    elif isinstance(error, Refusal):
        code = error.code
    return InitProducerIdResponse(error_code=code, producer_id=-1, producer_epoch=-1)


API: Final = Api(InitProducerIdRequest, CHECKED, _handle, _refuse)
