"""Tokens: their secrets, and what the cluster stores of them."""

import hashlib
import hmac
import math
import os
import re
import secrets
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from quorumlog._base.text import NotText, text_of
from quorumlog._shared.permissions.rules import check_principal
from quorumlog.errors import ConfigError, InvalidArgument
from quorumlog.protocol.names import check_name

if TYPE_CHECKING:
    from quorumlog._base.runtime.lifetimes import Lifetime

VARIABLE: Final = "QUORUMLOG_TOKEN"
METADATA_KEY: Final = "authorization"
NODE_PREFIX: Final = "qln_"
"""Of the token that a gossip key gives. The prefixes also let scanners find leaked tokens."""

DEFAULT_TTL_S: Final = 90 * 86_400
MAX_TTL_S: Final = 100 * 366 * 86_400

_PREFIX: Final = "qlt_"
_MAX_NAME_CHARACTERS: Final = 128
_MAX_FILE_BYTES: Final = 4096
_SECRET: Final = re.compile(r"[!-~]{1,256}")
_DIGEST: Final = re.compile(r"[0-9a-f]{64}")


@dataclass(frozen=True, slots=True)
class Token:
    """A token without its secret, in ``client.permissions.describe().tokens``. To log in, pass the
    secret from ``create_token`` to ``connect``, and not this object. ``expires_ms`` is None if it
    never expires. Both times are in milliseconds since 1970."""

    name: str
    principal: str
    created_ms: int
    expires_ms: int | None

    def is_expired(self, now_ms: float) -> bool:
        return bool(self.expires_ms is not None and now_ms >= self.expires_ms)


def lifetime_of(token: Token) -> "Lifetime":
    from quorumlog._base.runtime.lifetimes import Lifetime  # a script has no tokens

    end_s = math.inf if token.expires_ms is None else token.expires_ms / 1000
    return Lifetime(token.created_ms / 1000, end_s)


def check_token_name(name: str) -> None:
    """Raises InvalidArgument."""
    check_name("token", name, _MAX_NAME_CHARACTERS)


def check_token(principal: str, digest: str) -> None:
    """Raises InvalidArgument."""
    check_principal(principal)
    if not _DIGEST.fullmatch(digest):
        raise InvalidArgument("the digest of a token must be a SHA-256 in 64 lower-case hex digits")


def new_secret() -> str:
    return _PREFIX + secrets.token_urlsafe(32)


def digest_of(secret: str) -> str:
    """A secret has 256 random bits, so a slow or salted hash would add nothing."""
    return hashlib.sha256(secret.encode(errors="replace")).hexdigest()


def node_token(gossip_key: bytes) -> str:
    """Return the token of the nodes with this key. The key cannot be computed from it."""
    return NODE_PREFIX + hmac.digest(gossip_key, b"quorumlog node token", "sha256").hex()


def chosen_token(
    token: str | os.PathLike[str] | None, environment: Mapping[str, str] = os.environ
) -> str:
    """Return ``token``, the one in the file at that path, or the one of the environment if it is
    None. ``""``: there is none.

    Raises:
        ConfigError: it cannot be a token. The message does not contain it.
    """
    if isinstance(token, os.PathLike):
        try:
            return read_token(token)
        except ConfigError as error:
            raise ConfigError(f"token: {error}") from None
    chosen = environment.get(VARIABLE, "") if token is None else token
    if not isinstance(chosen, str):
        raise ConfigError(f"token must be a str, a Path or None, not {type(chosen).__name__}")
    if (chosen := chosen.strip()) and not _SECRET.fullmatch(chosen):
        raise ConfigError(
            f"{VARIABLE if token is None else 'the token'} must be the one line that `quorumlog "
            "token create` has printed"
        )
    return chosen


def read_token(path: str | os.PathLike[str]) -> str:
    """Return the token in a file. Raises ConfigError if there is none."""
    try:
        with open(path, "rb") as file:
            token = chosen_token(text_of(file.read(_MAX_FILE_BYTES)))
    except NotText as error:
        raise ConfigError(f"{os.fspath(path)} {error}") from None
    except OSError as error:
        # Without the path, which may be a token by mistake.
        raise ConfigError(f"the file cannot be read: {error.strerror}") from None
    if not token:
        raise ConfigError(f"{os.fspath(path)} is empty")
    return token


def can_read_again(path: str | os.PathLike[str]) -> bool:
    """False for a pipe, and for a descriptor such as ``/dev/stdin``."""
    return os.path.isfile(path) and not os.fspath(path).startswith(
        ("/dev/fd/", "/dev/std", "/proc/")
    )


def bearer(token: str) -> tuple[tuple[str, str], ...]:
    """Return the metadata of a gRPC call with ``token``, which may be empty."""
    return ((METADATA_KEY, f"Bearer {token}"),) if token else ()


def token_in(authorization: str) -> str:
    """Return the token in the value of the header ``authorization``; ``""`` for another scheme."""
    return authorization[7:].strip() if authorization[:7].lower() == "bearer " else ""
