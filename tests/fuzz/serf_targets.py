"""Fuzz targets for the messages and filters of Serf, and for compressed gossip."""

from typing import Final

import msgpack

from fuzz.target import Target, expect
from quorumlog.discovery.core.serf_layer import matches_all
from quorumlog.discovery.wire.lzw import decompress
from quorumlog.discovery.wire.messages import User
from quorumlog.discovery.wire.serf_codec import (
    decode_key_request,
    decode_serf,
    decode_state,
    encode_serf,
    encode_state,
)
from quorumlog.discovery.wire.serf_messages import (
    Intent,
    Query,
    QueryFlag,
    QueryResponse,
    Relay,
    SerfMessage,
    SerfState,
    SerfType,
    UserEvent,
)
from quorumlog.errors import ProtocolError

_HERE: Final = ("127.0.0.1", 7946)
_LIMIT_BYTES: Final = 65_535
_CLEAR, _END, _LITERAL_BITS = 256, 257, 9
_NAME, _TAGS = "n", {"id": "n", "role": "db.1"}


# -- messages ------------------------------------------------------------------------------------


def _messages() -> list[bytes]:
    event = UserEvent(3, "deploy", b"v1", True)
    by_tag = b"\x01" + msgpack.packb({"Tag": "id", "Expr": "^n$"})
    messages: list[SerfMessage] = [
        Intent("n", 4, True, True),
        Intent("n", 5, False),
        event,
        Query(6, 7, _HERE, "m", "who", b"x", (by_tag,), QueryFlag.ACK, 2, 10**9),
        QueryResponse(6, 7, "m", QueryFlag.ACK, b"answer"),
        Relay(_HERE, "m", encode_serf(event).payload),
    ]
    return [encode_serf(each).payload for each in messages]


def _check_serf(data: bytes) -> None:
    message = decode_serf(data)
    expect(decode_serf(data) == message, "the same bytes decode to the same message")
    if message is not None:
        again = encode_serf(message)
        expect(isinstance(again, User), "a message of Serf is sent as a user message")
        expect(
            decode_serf(again.payload) == message, "an encoded message decodes to the same message"
        )


def _states() -> list[bytes]:
    events = (UserEvent(3, "deploy", b"v1"), UserEvent(3, "deploy", b"v2"), UserEvent(4, "x", b""))
    return [
        encode_state(SerfState(9, {"n": 4, "m": 0}, ("m",), 5, events, 6)),
        encode_state(SerfState(0, {}, (), 0, (), 0)),
    ]


def _check_state(data: bytes) -> None:
    state = decode_state(data)
    if state is None:
        expect(data[:1] != bytes([SerfType.STATE]), "data with the type of a state is a state")
        return
    again = decode_state(encode_state(state))
    expect(again is not None, "an encoded state can be decoded")
    if again is not None:
        expect(
            again.status_times == state.status_times, "an encoded state decodes to the same times"
        )
        expect(
            set(again.events) == set(state.events), "an encoded state decodes to the same events"
        )


def _key_requests() -> list[bytes]:
    return [bytes([SerfType.KEY_REQUEST]) + msgpack.packb({"Key": b"k" * 32})]


def _check_key_request(data: bytes) -> None:
    expect(len(decode_key_request(data)) <= 64, "a key has at most 64 bytes")


# -- filters -------------------------------------------------------------------------------------


def _filters() -> list[bytes]:
    expressions = ("^n$", "n", "^d", r"b\.1$", "", "(a+)+$")
    by_tag = [{"Tag": "role", "Expr": each} for each in expressions]
    return [b"\x00" + msgpack.packb(["n", "m"]), b"\x00" + msgpack.packb([])] + [
        b"\x01" + msgpack.packb(each) for each in by_tag
    ]


def _check_filter(data: bytes) -> None:
    alone = matches_all([data], _NAME, _TAGS)
    expect(matches_all([data, data], _NAME, _TAGS) == alone, "a repeated filter changes nothing")
    expect(not matches_all([data, b""], _NAME, _TAGS), "an invalid filter matches no member")


# -- compression ---------------------------------------------------------------------------------


def _compressed() -> list[bytes]:
    """Return sequences of literals, and sequences with codes for earlier strings."""
    return [
        _pack([_CLEAR, *b"gossip", _END]),
        _pack([_CLEAR, ord("a"), 258, 259, 260, _CLEAR, ord("b"), _END]),
        _pack([_END]),
    ]


def _pack(codes: list[int]) -> bytes:
    """Encode ``codes``, least significant bit first. There are so few that each has nine bits."""
    bits = sum(code << _LITERAL_BITS * at for at, code in enumerate(codes))
    return bits.to_bytes((_LITERAL_BITS * len(codes) + 7) // 8, "little")


def _check_compressed(data: bytes) -> None:
    plain = decompress(data, _LIMIT_BYTES)
    expect(len(plain) <= _LIMIT_BYTES, "the size is within the limit")
    expect(decompress(data + b"more", _LIMIT_BYTES) == plain, "bytes after the end are ignored")


SERF_TARGETS: Final = (
    Target("serf-messages", _check_serf, (ProtocolError,), _messages),
    Target("serf-state", _check_state, (ProtocolError,), _states),
    Target("serf-key-request", _check_key_request, (ProtocolError,), _key_requests),
    Target("serf-filter", _check_filter, (), _filters),
    Target("gossip-lzw", _check_compressed, (ProtocolError,), _compressed),
)
