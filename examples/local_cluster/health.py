"""Checks with the standard gRPC health service whether a node serves."""

from typing import Final

import grpc
from grpc_health.v1 import health_pb2, health_pb2_grpc

from quorumlog import Tls
from quorumlog._shared.net.channels import open_blocking_channel

_TIMEOUT_S: Final = 1.0


def serves(address: str, tls: Tls | None = None) -> bool:
    """Return whether the node at ``HOST:PORT`` knows its cluster and accepts calls."""
    # After a failure, a channel waits before it connects again. A new channel does not.
    with open_blocking_channel(address, tls) as channel:
        try:
            reply = health_pb2_grpc.HealthStub(channel).Check(
                health_pb2.HealthCheckRequest(), timeout=_TIMEOUT_S
            )
        except grpc.RpcError:
            return False
    return bool(reply.status == health_pb2.HealthCheckResponse.SERVING)
