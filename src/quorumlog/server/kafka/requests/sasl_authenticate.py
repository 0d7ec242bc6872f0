"""SaslAuthenticate: the second step of signing in, in which the client sends its secret.

SaslHandshake has chosen the mechanism. The secret is a token of the cluster: the password of PLAIN
(RFC 4616), or the bearer token of OAUTHBEARER (RFC 7628). The principal is that of the token,
whatever the user name is. SCRAM takes two of these requests, and ends with the token of the user's
password. After a refusal, the connection ends.

A login lasts until its token is revoked or expires. The response names that *session lifetime*, so
that the client can re-authenticate before, with a new token of the same principal (KIP-368). As in
Kafka, a login outlasts a replacement of its password: each has a new salt, so a node cannot tell
the same password from another one.
"""

import secrets
from typing import Final

from quorumlog._shared.permissions.passwords import HASHES
from quorumlog._shared.permissions.tokens import token_in
from quorumlog.errors import PermissionDenied, ProtocolError, Unauthenticated
from quorumlog.server.access.callers import Credentials
from quorumlog.server.access.gate import Gate
from quorumlog.server.kafka.call import OPEN, Api, Call, Peer, SignIn
from quorumlog.server.kafka.requests.sasl_handshake import PLAIN
from quorumlog.server.kafka.scram import Login
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.kafka.wire.messages.sasl_authenticate import (
    SaslAuthenticateRequest,
    SaslAuthenticateResponse,
)

_NONCE_BYTES: Final = 18
_MAX_LIFETIME_MS: Final = 2**31 - 1
"""About 25 days. A longer timer of Node.js fires at once, so its client would log in without end.
The login itself lasts as long as its token."""


async def _handle(call: Call, request: SaslAuthenticateRequest) -> SaslAuthenticateResponse:
    peer, gate = call.peer, call.node.gate
    before = peer.sign_in
    # A client that has already made requests through a native client of this node must not change
    # its identity.
    if not peer.mechanism or (before is None and peer.client is not None):
        peer.is_refused = before is None
        return SaslAuthenticateResponse(
            error_code=Code.ILLEGAL_SASL_STATE,
            error_message="a client must authenticate directly after SaslHandshake",
        )
    if before is not None and peer.mechanism != before.mechanism:
        # Kafka too closes the connection without a response.
        raise ProtocolError(
            f"a connection must re-authenticate with {before.mechanism}, not {peer.mechanism}"
        )
    try:
        answer = authenticate(gate, peer, request.auth_bytes)
    except PermissionDenied as error:
        call.node.requests.count_error(call.path, error.reason)
        peer.is_refused = True
        return SaslAuthenticateResponse(
            error_code=Code.SASL_AUTHENTICATION_FAILED, error_message=str(error)
        )
    response = SaslAuthenticateResponse(error_message=None, auth_bytes=answer)
    sign_in = peer.sign_in
    if sign_in is None or sign_in is before:
        return response  # SCRAM has a second step
    if sign_in.expires_ms is not None:
        remaining_ms = max(sign_in.expires_ms - gate.clock.wall_ms(), 1)
        response.session_lifetime_ms = min(remaining_ms, _MAX_LIFETIME_MS)
    client, peer.client = peer.client, None
    if client is not None:
        await client.close()  # it has the earlier token
    return response


def authenticate(gate: Gate, peer: Peer, message: bytes) -> bytes:
    """Take a message of the peer's mechanism, and return the answer. The last message gives
    ``peer`` its credentials.

    ``session.py`` calls this too, for a client that sends the bare message without a request.

    Raises:
        PermissionDenied: the message has no valid token, or does not prove a password, or the
            connection has another principal.
        Unavailable: the node cannot check tokens yet. That has to end the connection, because
            clients would not try again after an error in a response.
    """
    gate.check_caught_up()
    origin = peer.credentials.origin
    login, peer.login = peer.login, None
    try:
        if peer.mechanism not in HASHES:
            token, answer = _token(peer.mechanism, message.decode(errors="replace")), b""
        elif login is None:
            nonce = secrets.token_hex(_NONCE_BYTES)
            peer.login = Login(gate.metadata.policy, peer.mechanism, message, nonce)
            return peer.login.challenge
        else:
            token, answer = login.finish(message)
        password_name, password_id = (
            (login.password_name, login.password_id) if login else ("", None)
        )
        credentials = Credentials(token, origin=origin, password_name=password_name)
        peer.sign_in = _sign_in(gate, peer, credentials, password_id)
    except Unauthenticated as error:
        gate.audit.denied(API.path, None, origin, error)
        raise
    peer.credentials, peer.mechanism = credentials, ""
    return answer


def check_still_valid(gate: Gate, peer: Peer, path: str) -> None:
    """Raise Unauthenticated, and write that to the audit log, if the credentials of ``peer`` were
    revoked or have expired."""
    password_id = None if peer.sign_in is None else peer.sign_in.password_id
    gate.authenticate(_without_deleted_password(gate, peer.credentials, password_id), path)


def _sign_in(gate: Gate, peer: Peer, credentials: Credentials, password_id: str | None) -> SignIn:
    """Check the new credentials of ``peer``. Raises Unauthenticated."""
    if not gate.is_on:
        return SignIn(peer.mechanism, "", None, password_id)
    identity = gate.permit_of(_without_deleted_password(gate, credentials, password_id)).identity
    if peer.sign_in is not None and identity.principal != peer.sign_in.principal:
        raise Unauthenticated(
            f"a connection of {peer.sign_in.principal} cannot re-authenticate as "
            f"{identity.principal}: give the new token the principal of the old one",
            identity.principal,
        )
    return SignIn(peer.mechanism, identity.principal, identity.expires_ms, password_id)


def _without_deleted_password(
    gate: Gate, credentials: Credentials, password_id: str | None
) -> Credentials:
    """A password that was deleted and set again has the same name, but its logins have ended."""
    if gate.metadata.policy.password_ids.get(credentials.password_name) == password_id:
        return credentials
    return credentials._replace(password_name="")


def _token(mechanism: str, message: str) -> str:
    """Return the token in a SASL message. Raises Unauthenticated if it has none.

    The parts of a message are separated by the byte 0 or 1::

        PLAIN         identity <0> user name <0> TOKEN
        OAUTHBEARER   header <1> auth=Bearer TOKEN <1> further pairs <1> <1>
    """
    if mechanism == PLAIN:
        parts = message.split("\0")
        token = parts[2].strip() if len(parts) == 3 else ""
    else:
        pairs = (pair.partition("=") for pair in message.split("\1")[1:])
        token = next((token_in(value) for name, _, value in pairs if name == "auth"), "")
    if not token:
        raise Unauthenticated(f"the message of {mechanism} has no token: pass one as the password")
    return token


# `OPEN` admits every caller, because this request comes before the authentication.
API: Final[Api[SaslAuthenticateRequest]] = Api(SaslAuthenticateRequest, OPEN, _handle)
