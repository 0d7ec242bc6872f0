"""ShareGroupHeartbeat: the request by which a share consumer (KIP-932) joins. It is always refused.

A node behaves like a Kafka that has share groups turned off, which lists the request in ApiVersions
too. Without that, librdkafka looks for another coordinator forever, and reports nothing.
"""

from typing import Final

from quorumlog.server.kafka.call import CHECKED, Api, Call
from quorumlog.server.kafka.errors import Refusal
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.kafka.wire.messages.share_group_heartbeat import (
    ShareGroupHeartbeatRequest,
    ShareGroupHeartbeatResponse,
)


async def _handle(call: Call, _: ShareGroupHeartbeatRequest) -> ShareGroupHeartbeatResponse:
    refusal = Refusal(
        Code.UNSUPPORTED_VERSION, "quorumlog does not support share groups: use a consumer group"
    )
    return ShareGroupHeartbeatResponse(error_code=call.failed(refusal), error_message=str(refusal))


API: Final = Api(ShareGroupHeartbeatRequest, CHECKED, _handle)
