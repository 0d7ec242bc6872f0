"""ConsumerGroupHeartbeat: the request of Kafka's newer consumer groups, which is always refused.

In those groups (KIP-848, ``group.protocol=consumer``) the broker computes the assignment. A node
has only the classic groups, and behaves like a Kafka that has the newer ones turned off. Such a
Kafka lists the request in ApiVersions too. Without that, librdkafka looks for a coordinator
forever. After the refusal, librdkafka and the Java client fail, and franz-go joins a classic group.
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
