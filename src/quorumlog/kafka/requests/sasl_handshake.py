"""SaslHandshake: the first step of signing in, in which the client names its SASL mechanism.

A node has two mechanisms, which both carry a token of the cluster. The client sends that next: in a
SaslAuthenticate request, or after version 0 of the handshake as a bare frame without a header. A
connection signs in once, and ends after a refusal.
"""

from typing import Final

from quorumlog.kafka.call import OPEN, Api, Call
from quorumlog.kafka.wire.codes import Code
from quorumlog.kafka.wire.messages.sasl_handshake import SaslHandshakeRequest, SaslHandshakeResponse

PLAIN: Final = "PLAIN"
OAUTHBEARER: Final = "OAUTHBEARER"


async def _handle(call: Call, request: SaslHandshakeRequest) -> SaslHandshakeResponse:
    peer = call.peer
    code = Code.NONE
    if request.mechanism not in (PLAIN, OAUTHBEARER):
        code = Code.UNSUPPORTED_SASL_MECHANISM
    elif peer.mechanism or peer.client is not None:
        code = Code.ILLEGAL_SASL_STATE  # a connection keeps its caller
    peer.mechanism = request.mechanism
    peer.is_refused = code != Code.NONE
    peer.sends_bare_token = call.version == 0
    return SaslHandshakeResponse(error_code=code, mechanisms=[PLAIN, OAUTHBEARER])


API: Final = Api(SaslHandshakeRequest, OPEN, _handle)
