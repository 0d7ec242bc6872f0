"""The node's side of one SCRAM login (RFC 5802), without input or output.

Two messages go each way::

    client   n,,n=USER,r=CLIENT_NONCE
    node     r=NONCE,s=SALT,i=ITERATIONS         NONCE begins with CLIENT_NONCE
    client   c=biws,r=NONCE,p=PROOF              c is the base 64 of the header "n,,"
    node     v=SIGNATURE

The proof shows that the client has the password, and the signature that the node has its verifier.
As in Kafka, there is no channel binding, and names are not normalized.
"""

import hmac
import re
from base64 import b64decode, b64encode
from typing import Final

from quorumlog._shared.permissions import passwords
from quorumlog._shared.permissions.policy import Policy
from quorumlog.errors import Unauthenticated

_NAME: Final = r"(?:[^\0=,]|=2C|=3D)+"
_NONCE: Final = r"[!-+\--~]+"
"""Printable characters but the comma."""
_EXTENSIONS: Final = r"(?:,[A-Za-z]+=[^\0,]*)*"
_FIRST: Final = re.compile(
    rf"(?P<header>[ny],(?:a=(?P<acts_as>{_NAME}))?,)"
    rf"(?P<signed>n=(?P<user>{_NAME}),r=(?P<nonce>{_NONCE}){_EXTENSIONS})"
)
_FINAL: Final = re.compile(
    rf"(?P<signed>c=(?P<header>[^,]+),r=(?P<nonce>{_NONCE}){_EXTENSIONS}),p=(?P<proof>[^,]+)"
)


class Login:
    """A login between the client's two messages. An unknown user gets as far as a known one.

    Attributes:
        challenge: the node's answer to the first message.
        password_name, password_id: of the password that the client has to prove.
    """

    def __init__(self, policy: Policy, mechanism: str, message: bytes, own_nonce: str) -> None:
        """Take the client's first message. Raises Unauthenticated if that is malformed."""
        first = _parse(_FIRST, message, f"the first message of {mechanism}")
        if first["acts_as"] not in (None, first["user"]):
            raise Unauthenticated("a user cannot act as another one: omit the authorization id")
        self._user = first["user"].replace("=2C", ",").replace("=3D", "=")
        self._header = b64encode(first["header"].encode()).decode()
        self._nonce = first["nonce"] + own_nonce
        # Also for a known user, so that both take the same time.
        decoy = policy.decoy_verifier(mechanism, self._user)
        self.password_name = passwords.token_name(mechanism, self._user)
        self.password_id = policy.password_ids.get(self.password_name)
        known = policy.verifiers.get(self.password_name)
        self._is_known = known is not None
        self._verifier = known or decoy
        salt = b64encode(self._verifier.salt).decode()
        self.challenge = f"r={self._nonce},s={salt},i={self._verifier.iterations}".encode()
        self._signed = first["signed"].encode() + b"," + self.challenge

    def finish(self, message: bytes) -> tuple[str, bytes]:
        """Take the client's second message. Returns the secret of the user's token, and the node's
        answer. Raises Unauthenticated."""
        verifier = self._verifier
        mechanism = verifier.mechanism
        final = _parse(_FINAL, message, f"the second message of {mechanism}")
        # librdkafka before 2.6.1 puts its own nonce in front once more.
        if final["header"] != self._header or not final["nonce"].endswith(self._nonce):
            raise Unauthenticated(f"the second message of {mechanism} belongs to another login")
        signed = self._signed + b"," + final["signed"].encode()
        algorithm = passwords.HASHES[mechanism]
        mask = hmac.digest(verifier.stored_key, signed, algorithm)
        proof = _proof(final["proof"], len(mask))
        client_key = bytes(left ^ right for left, right in zip(proof, mask, strict=True))
        stored_key = passwords.stored_key_of(mechanism, client_key)
        if not hmac.compare_digest(stored_key, verifier.stored_key):
            # The principal is only for the audit log. An unknown name may be a mistyped password.
            raise Unauthenticated(
                f"the user name or the password is wrong, or the user has none for {mechanism}",
                self._user if self._is_known else "",
            )
        signature = hmac.digest(verifier.server_key, signed, algorithm)
        return passwords.token_secret(self._user, client_key), b"v=" + b64encode(signature)


def _parse(pattern: re.Pattern[str], message: bytes, what: str) -> re.Match[str]:
    try:
        found = pattern.fullmatch(message.decode())
    except UnicodeDecodeError:
        found = None
    if found is None:
        raise Unauthenticated(f"{what} is malformed, or asks for channel binding")
    return found


def _proof(encoded: str, size_bytes: int) -> bytes:
    try:
        proof = b64decode(encoded, validate=True)
    except ValueError:
        proof = b""
    if len(proof) != size_bytes:
        raise Unauthenticated(f"the proof must be the base 64 of {size_bytes} bytes")
    return proof
