"""Decodes a large ``FetchResponse`` without copying its batches.

Protobuf copies them when it parses the message, and again each time that they are read. It holds
the GIL meanwhile, so the program waits. ``api/reading/fetch_message.py`` saves the node's copies.
"""

from contextlib import suppress
from typing import Any, Final, cast

from quorumlog._base.runtime.varints import read_varint
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.types import MAX_PACKED_BYTES

_BATCHES_TAG: Final = b"\x0a"


class _ResponseView:
    """A response whose ``batches`` are a view of its encoding. Protobuf has the other fields."""

    def __init__(self, batches: memoryview, others: pb.FetchResponse) -> None:
        self.batches = batches
        self._others = others

    def __getattr__(self, name: str) -> Any:
        return getattr(self._others, name)

    @staticmethod
    def FromString(encoded: bytes) -> "_ResponseView | pb.FetchResponse":
        """A node sends the batches first. Protobuf gets every other form, and raises its errors."""
        if len(encoded) > MAX_PACKED_BYTES and encoded.startswith(_BATCHES_TAG):
            with suppress(IndexError):
                size_bytes, start = read_varint(encoded, len(_BATCHES_TAG))
                end = start + size_bytes
                rest = encoded[end:]
                others = pb.FetchResponse.FromString(rest)
                # Otherwise the rest may have batches too, which would replace the first.
                if end <= len(encoded) and not others.batches and others.ByteSize() == len(rest):
                    return _ResponseView(memoryview(encoded)[start:end], others)
        return pb.FetchResponse.FromString(encoded)


VIEWED_RESPONSE: Final = cast("type[pb.FetchResponse]", _ResponseView)
"""The response type for a transport, which only calls ``FromString``."""
