"""Fuzz targets for the connections to the stream port."""

from itertools import cycle
from typing import Final

from fuzz.target import Target, expect
from quorumlog._shared.net import local_calls
from quorumlog._shared.net.framed_stream import PREFIX_BYTES, MessageDecoder, length_prefix
from quorumlog._shared.net.tcp_streams.handshake import TOKEN_BYTES, Offer
from quorumlog.errors import OffsetOutOfRange, ProtocolError
from quorumlog.protocol.surroundings import Surroundings, Terms
from quorumlog.types import MAX_MESSAGE_BYTES


def _encode(messages: list[bytes]) -> bytes:
    return b"".join(length_prefix(len(each)) + each for each in messages)


def _decode(data: bytes, limit_bytes: int, steps: list[int]) -> list[bytes] | None:
    """Feed ``data`` in pieces of these sizes. None: the decoder refuses it."""
    decoder, messages, at, sizes = MessageDecoder(limit_bytes), [], 0, cycle(steps)
    while piece := data[at : at + next(sizes)]:
        at += len(piece)
        try:
            messages += decoder.feed(piece)
        except ProtocolError:
            return None
        expect(
            len(decoder._incomplete) < PREFIX_BYTES + limit_bytes,
            "the decoder keeps less than one message",
        )
    expect(
        _encode(messages) + decoder._incomplete == data,
        "the messages and the incomplete rest are the input",
    )
    expect(
        all(type(each) is bytes and len(each) <= limit_bytes for each in messages),
        "messages are bytes within the limit",
    )
    return messages


def _check_messages(data: bytes) -> None:
    for limit_bytes in (TOKEN_BYTES, MAX_MESSAGE_BYTES):
        whole = _decode(data, limit_bytes, [len(data)])
        for steps in ([1], [1 + byte % 50 for byte in data[-8:]] or [1]):
            expect(
                _decode(data, limit_bytes, steps) == whole,
                "the result is the same if the bytes arrive in pieces",
            )
    MessageDecoder(MAX_MESSAGE_BYTES).feed(data)


def _check_offer(data: bytes) -> None:
    text = data.decode("utf-8", "surrogateescape")
    offer = Offer.decode(text)
    if offer is None:
        raise ProtocolError("this is not an offer")
    expect(offer.encode() == text, "an offer has one encoding")
    expect(1 <= offer.port <= 65_535, "a port is 1 to 65535")
    expect(len(offer.greeting) == len(offer.ticket) == TOKEN_BYTES, "tokens have their length")


def _check_frames(data: bytes) -> None:
    frames = local_calls.FrameDecoder().feed(data)
    encoded = b"".join(local_calls.frame(*each) for each in frames)
    expect(data.startswith(encoded), "the frames are the beginning of the input")


def _check_terms(data: bytes) -> None:
    terms = Terms.decode(data)
    expect(Terms.decode(terms.encode()) == terms, "the terms are encoded without a change")
    terms.are_met()


_TERMS: Final = Terms(Surroundings((0, 4, 1, -19), 77), ("obstore",), ("/etc/keys.toml",))
_ERRORS: Final = [*map(local_calls.encode_error, (OffsetOutOfRange(1, 2, 3), ProtocolError("x")))]

STREAM_TARGETS: Final = (
    Target(
        "local-frames",
        _check_frames,
        (ProtocolError,),
        lambda: [local_calls.frame(local_calls.UNARY, 1, b"/a/B\0request") + local_calls.frame(4)],
    ),
    Target("local-terms", _check_terms, (ProtocolError,), lambda: [_TERMS.encode()]),
    Target("local-error", local_calls.decode_error, (ProtocolError,), lambda: _ERRORS),
    Target(
        "tcp-messages",
        _check_messages,
        (ProtocolError,),
        lambda: [_encode([bytes(TOKEN_BYTES), b"accepted"]), _encode([b"", b"x" * 60, b"", b"y"])],
    ),
    Target(
        "tcp-offer",
        _check_offer,
        (ProtocolError,),
        lambda: [
            Offer(port, bytes(range(16)), b"\xab" * 16).encode().encode() for port in (1, 65_535)
        ],
    ),
)
