"""The fuzz targets for the messages of a SCRAM login, and for stored verifiers."""

from functools import cache
from typing import Final

from fuzz.target import Target, expect
from quorumlog._shared.permissions.passwords import HASHES, parse_verifier, verifier_of
from quorumlog._shared.permissions.policy import Policy
from quorumlog.errors import InvalidArgument, Unauthenticated
from quorumlog.server.kafka.scram import Login
from support.kafka_security import SHA_256, ScramClient, salted


@cache
def _policy() -> Policy:
    verifier = verifier_of(SHA_256, 4096, b"some salt", salted(SHA_256, "secret"))
    return Policy(verifiers={f"{SHA_256}:ann": verifier})


def _login(first: bytes = b"n,,n=ann,r=client-nonce") -> Login:
    return Login(_policy(), SHA_256, first, "node-nonce")


def _check_first(data: bytes) -> None:
    parts = _login(data).challenge.split(b",")
    expect([part[:2] for part in parts] == [b"r=", b"s=", b"i="], "a client adds no attribute")


@cache
def _second() -> bytes:
    return bytes(ScramClient("ann", "secret").second(_login().challenge))


def _check_second(data: bytes) -> None:
    try:
        _login().finish(data)
    except Unauthenticated as error:
        if "malformed" in str(error):
            raise
        return
    # The last digit of the proof has two bits that base 64 ignores.
    expect(
        data.rstrip(b"=")[:-1] == _second().rstrip(b"=")[:-1], "only the right proof is accepted"
    )


def _check_verifier(data: bytes) -> None:
    verifier = parse_verifier(data.decode(errors="replace"))
    expect(parse_verifier(verifier.encode()) == verifier, "a verifier is read as it was written")


@cache
def _verifiers() -> list[bytes]:
    verifiers = (verifier_of(each, 4096, b"some salt" * 9, salted(each, "x")) for each in HASHES)
    return [verifier.encode().encode() for verifier in verifiers]


_FIRST_MESSAGES: Final = [b"n,,n=ann,r=client-nonce", b"y,a=a=2Cb,n=a=2Cb,r=x,tokenauth=false"]

SCRAM_TARGETS: Final = (
    Target("scram-first", _check_first, (Unauthenticated,), lambda: _FIRST_MESSAGES),
    Target("scram-second", _check_second, (Unauthenticated,), lambda: [_second()]),
    Target("scram-verifier", _check_verifier, (InvalidArgument,), _verifiers),
)
