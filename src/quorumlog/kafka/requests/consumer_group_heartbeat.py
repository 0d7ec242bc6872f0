"""ConsumerGroupHeartbeat (KIP-848) is always refused, as by a Kafka that has it turned off.

Such a Kafka lists it in ApiVersions too. Without that, librdkafka looks for a coordinator forever.
After the refusal, librdkafka and the Java client fail, and franz-go joins a classic group.
"""

from typing import Final

from quorumlog.kafka.call import CHECKED, Api, Call
from quorumlog.kafka.errors import Refusal
from quorumlog.kafka.wire.codes import Code
from quorumlog.kafka.wire.messages.consumer_group_heartbeat import (
    ConsumerGroupHeartbeatRequest,
    ConsumerGroupHeartbeatResponse,
)


async def _handle(call: Call, _: ConsumerGroupHeartbeatRequest) -> ConsumerGroupHeartbeatResponse:
    refusal = Refusal(
        Code.UNSUPPORTED_VERSION,
        "quorumlog does not support group.protocol=consumer: set group.protocol=classic",
    )
    return ConsumerGroupHeartbeatResponse(
        error_code=call.failed(refusal), error_message=str(refusal)
    )


API: Final = Api(ConsumerGroupHeartbeatRequest, CHECKED, _handle)
