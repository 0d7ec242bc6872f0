"""InitProducerId: gives an idempotent producer its id.

Such a producer numbers its batches, and a partition recognizes a repeated batch by the id and the
number. After some errors, a producer sends its id to get a higher *epoch*, in which its numbers
begin at 0 again. It gets a new id instead, which has the same effect. Kafka's transactions are
refused.
"""

from typing import Final

from quorumlog.broker.access.call_rules import SOME_TOPIC
from quorumlog.errors import PermissionDenied, QuorumlogError
from quorumlog.kafka.call import CHECKED, Api, Call
from quorumlog.kafka.errors import Refusal
from quorumlog.kafka.wire.codes import Code
from quorumlog.kafka.wire.messages.init_producer_id import (
    InitProducerIdRequest,
    InitProducerIdResponse,
)
from quorumlog.permissions.rules import WRITE


async def _handle(call: Call, request: InitProducerIdRequest) -> InitProducerIdResponse:
    if request.transactional_id is not None:
        raise Refusal(Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED, "transactions are not supported")
    call.check((WRITE, SOME_TOPIC, ""))
    if (request.producer_id == -1) != (request.producer_epoch == -1):
        raise Refusal(Code.INVALID_REQUEST, "pass both a producer id and its epoch, or neither")
    try:
        producer_id, epoch = await call.node.broker.allocate_producer()
    except QuorumlogError:
        # Raises CannotVouch at a node that is cut off, which the client would ask again for ever.
        await call.node.cluster.view()
        raise
    return InitProducerIdResponse(producer_id=producer_id, producer_epoch=epoch)


def _refuse(request: InitProducerIdRequest, error: QuorumlogError) -> InitProducerIdResponse:
    code = Code.COORDINATOR_LOAD_IN_PROGRESS  # all clients try again
    if isinstance(error, PermissionDenied):
        code = Code.CLUSTER_AUTHORIZATION_FAILED
    elif isinstance(error, Refusal):
        code = error.code
    return InitProducerIdResponse(error_code=code, producer_id=-1, producer_epoch=-1)


API: Final = Api(InitProducerIdRequest, CHECKED, _handle, _refuse)
