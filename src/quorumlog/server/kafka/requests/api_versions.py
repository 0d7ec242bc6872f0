"""ApiVersions: tells a client which requests this node serves, and in which versions.

It is the first request of a connection, and needs no credentials. For each later request, the
client uses the highest version that both sides know.
"""

from collections.abc import Sequence
from typing import Final

from quorumlog.server.kafka.call import OPEN, AnyApi, Api, Call
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.kafka.wire.messages.api_versions import (
    ApiVersion,
    ApiVersionsRequest,
    ApiVersionsResponse,
    FinalizedFeatureKey,
    SupportedFeatureKey,
)
from quorumlog.server.kafka.wire.primitives import Request

_FAILS_WHEN_CUT_OFF: Final = 2
"""KafkaJS asks with this version, and tries its next bootstrap address only if that fails. Other
clients move on when Metadata fails, and some would take a failure here for a very old broker."""

_FEATURES: Final = {"group.version": 1, "transaction.version": 2}
"""By these, a client knows that it may use the new group protocol (KIP-848), and a new epoch for
each transaction (KIP-890)."""
_SUPPORTED: Final = [
    SupportedFeatureKey(name=name, min_version=1, max_version=highest)
    for name, highest in _FEATURES.items()
]
_FINALIZED: Final = [
    FinalizedFeatureKey(name=name, min_version_level=highest, max_version_level=highest)
    for name, highest in _FEATURES.items()
]


def api_for(others: Sequence[AnyApi]) -> AnyApi:
    """Return the declaration of ApiVersions, whose response lists ``others`` and itself."""
    versions = [_versions(api.request, api.advertised_from) for api in others]
    versions.append(_versions(ApiVersionsRequest))
    versions.sort(key=lambda version: version.api_key)

    async def handle(call: Call, request: ApiVersionsRequest) -> ApiVersionsResponse:
        if call.version == _FAILS_WHEN_CUT_OFF:
            await call.node.cluster.check_can_serve()
        return ApiVersionsResponse(
            api_keys=versions,
            supported_features=_SUPPORTED,
            finalized_features_epoch=1,
            finalized_features=_FINALIZED,
        )

    return Api(ApiVersionsRequest, OPEN, handle)


def unsupported_version() -> ApiVersionsResponse:
    """Tells a newer client with which version it can ask again."""
    return ApiVersionsResponse(
        error_code=Code.UNSUPPORTED_VERSION, api_keys=[_versions(ApiVersionsRequest)]
    )


def _versions(kind: type[Request], first: int | None = None) -> ApiVersion:
    """Return the range of versions of one request. ``first`` replaces its lowest version."""
    first = kind.MIN_VERSION if first is None else first
    return ApiVersion(api_key=kind.KEY, min_version=first, max_version=kind.MAX_VERSION)
