"""Checks with the standard gRPC health service whether a node serves."""

from pathlib import Path
from typing import Final

import grpc
from grpc_health.v1 import health_pb2, health_pb2_grpc

from quorumlog import Tls

_TIMEOUT_S: Final = 1.0
_OPTIONS: Final = (
    ("grpc.enable_http_proxy", 0),
    # After a failure, a shared connection waits before its next attempt. A new one does not.
    ("grpc.use_local_subchannel_pool", 1),
)


def serves(address: str, tls: Tls | None = None) -> bool:
    """Return whether the node at ``HOST:PORT`` knows its cluster and accepts calls."""
    with _new_channel(address, tls) as channel:
        try:
            reply = health_pb2_grpc.HealthStub(channel).Check(
                health_pb2.HealthCheckRequest(), timeout=_TIMEOUT_S
            )
        except grpc.RpcError:
            return False
    return bool(reply.status == health_pb2.HealthCheckResponse.SERVING)


def _new_channel(address: str, tls: Tls | None) -> grpc.Channel:
    if tls is None:
        return grpc.insecure_channel(address, _OPTIONS)  # noqa: TID251 - ours are private
    files = [Path(path).read_bytes() if path else None for path in (tls.ca, tls.key, tls.cert)]
    credentials = grpc.ssl_channel_credentials(*files)
    return grpc.secure_channel(address, credentials, _OPTIONS)  # noqa: TID251 - ours are private
