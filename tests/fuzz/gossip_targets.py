"""Fuzz targets for the labels and the encryption of gossip, and for its key file."""

from functools import cache
from random import Random
from typing import Final

from fuzz.target import Target, expect, file_with
from quorumlog.discovery.keyring import GossipKeys
from quorumlog.discovery.wire.codec import encode_message
from quorumlog.discovery.wire.encryption import GossipCipher
from quorumlog.discovery.wire.envelope import Envelope
from quorumlog.discovery.wire.messages import Ping
from quorumlog.errors import ConfigError, ProtocolError

_KEYS: Final = (b"k" * 32, b"other" * 3 + b"!")
_STEP_BYTES: Final = 5


@cache
def _cipher() -> GossipCipher:
    """Return the same cipher for all inputs, because it is slow to create."""
    return GossipCipher(GossipKeys(_KEYS), Random(1).randbytes)


def _envelope(*, verify_incoming: bool = True) -> Envelope:
    """Return a new envelope, because an envelope remembers the packets that it has opened."""
    return Envelope(label="orders", cipher=_cipher(), verify_incoming=verify_incoming)


def _packets() -> list[bytes]:
    plain = encode_message(Ping(7, "n"))
    return [_envelope().wrap_packet(plain), Envelope(label="orders").wrap_packet(plain)]


def _check_packet(data: bytes) -> None:
    plain = _envelope(verify_incoming=False).open_packet(data)
    prefix = _envelope().prefix
    expect(data.startswith(prefix), "an accepted packet has the label")
    try:
        expect(
            _envelope().open_packet(data) == plain,
            "``verify_incoming`` does not change the contents",
        )
    except ProtocolError:
        expect(data == prefix + plain, "``verify_incoming`` refuses only plain text")


def _messages() -> list[bytes]:
    plain = encode_message(Ping(7, "n"))
    return [
        _envelope().wrap_message(plain, dialled=True),
        Envelope(label="orders").wrap_message(plain, dialled=True),
    ]


def _check_message(data: bytes) -> None:
    whole = _envelope(verify_incoming=False).message_decoder(dialled=False).feed(data)
    pieces = _envelope(verify_incoming=False).message_decoder(dialled=False)
    for at in range(0, len(data), _STEP_BYTES):
        found = pieces.feed(data[at : at + _STEP_BYTES])
        if found is not None:
            expect(found == whole, "a message decodes in the same way if it arrives in pieces")
            return
    expect(whole is None, "a message decodes in the same way if it arrives in pieces")


def _check_key_file(data: bytes) -> None:
    ring = GossipKeys.load(file_with(data))
    expect(GossipKeys(ring.keys).keys == ring.keys, "the keys of a file are valid keys")


GOSSIP_TARGETS: Final = (
    Target("gossip-envelope", _check_packet, (ProtocolError,), _packets),
    Target("gossip-envelope-stream", _check_message, (ProtocolError,), _messages),
    Target(
        "gossip-keys",
        _check_key_file,
        (ConfigError,),
        lambda: [
            b'["a2tra2tra2tra2tra2tra2tra2tra2tra2tra2tra2s="]',
            b'["a2tra2tra2tra2tra2traw==", "b3RoZXJvdGhlcm90aGVyIQ=="]',
        ],
    ),
)
