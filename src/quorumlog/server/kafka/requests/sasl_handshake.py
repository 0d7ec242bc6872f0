"""SaslHandshake: the first step of signing in, in which the client names its SASL mechanism.

PLAIN and OAUTHBEARER carry a token of the cluster, and SCRAM proves a password. The client sends
its messages next: in SaslAuthenticate requests, or after version 0 of the handshake as bare frames
without a header. A connection ends if its login is refused.

A client whose token expires can *re-authenticate* (KIP-368): it begins again with this request.
"""

from typing import Final

from quorumlog._shared.permissions.passwords import HASHES
from quorumlog.server.kafka.call import OPEN, Api, Call
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.kafka.wire.messages.sasl_handshake import (
    SaslHandshakeRequest,
    SaslHandshakeResponse,
)

PLAIN: Final = "PLAIN"
OAUTHBEARER: Final = "OAUTHBEARER"
_MECHANISMS: Final = [PLAIN, OAUTHBEARER, *HASHES]


async def _handle(call: Call, request: SaslHandshakeRequest) -> SaslHandshakeResponse:
    peer = call.peer
    sign_in = peer.sign_in
    if sign_in is not None and (sign_in.expires_ms is None or call.version == 0):
        # As in Kafka, the connection keeps its login.
        return SaslHandshakeResponse(error_code=Code.ILLEGAL_SASL_STATE, mechanisms=_MECHANISMS)
    code = Code.NONE
    if request.mechanism not in _MECHANISMS:
        code = Code.UNSUPPORTED_SASL_MECHANISM
    elif peer.mechanism or (sign_in is None and peer.client is not None):
        code = Code.ILLEGAL_SASL_STATE  # a connection keeps its caller
    peer.mechanism = request.mechanism
    peer.is_refused = code != Code.NONE
    peer.sends_bare_token = call.version == 0
    return SaslHandshakeResponse(error_code=code, mechanisms=_MECHANISMS)


API: Final = Api(SaslHandshakeRequest, OPEN, _handle)
