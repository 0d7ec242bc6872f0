"""Refuses requests with fields that this release does not know (docs/design/compatibility.md).

Protobuf ignores such fields, so a node would carry out only a part of what a later client asks for.
Walking through every request in Python would be too slow. So the request is encoded again without
its unknown fields, and the fields are searched only if that makes it shorter.

``methods.py`` decodes each request of a ``quorumlog.*`` service with :func:`decode_known`, before
the handler runs.
"""

from collections.abc import Callable
from typing import Any, Final, TypeVar

from google.protobuf.message import Message

from quorumlog.errors import NodeTooOld

M = TypeVar("M")

FIRST_HINT: Final = 1000
"""A field with this number or a higher one is a hint: a node may ignore it."""

MAX_FIELDS: Final = 20_000
"""The search for unknown fields gives up after this number of fields, counting those of nested
messages, which takes about 50 ms. The request is then refused, even if its unknown fields are only
hints."""

_LARGE_BYTES: Final = 128 * 1024
_BYTES_PER_FIELD: Final = 8192
"""Looking at one field in Python takes as long as encoding this many bytes."""


def decode_known(decode: Callable[[bytes], M], encoded: bytes, node: str) -> M:
    """Return the request, unless it has an unknown field that is not a hint.

    Args:
        node: this node and its release, for the error.

    Raises:
        NodeTooOld, and what ``decode`` raises.
    """
    request = decode(encoded)
    if not isinstance(request, Message):
        return request
    kind = request.DESCRIPTOR
    size_bytes = len(encoded)
    # Most large requests are a few long strings of bytes, which need not be copied. So their fields
    # are searched first, but only for as long as encoding the request would take.
    if size_bytes > _LARGE_BYTES and _check(encoded, kind, size_bytes // _BYTES_PER_FIELD, node):
        return request
    request.DiscardUnknownFields()
    known = request.SerializeToString()
    # An encoder may also choose another order, or write fields that have their default.
    if known == encoded or len(known) == request.FromString(encoded).ByteSize():
        return request
    if not _check(encoded, kind, MAX_FIELDS, node):
        raise _too_old(node, f"some fields in this {kind.full_name}")
    return request


def _check(encoded: bytes, kind: Any, most_fields: int, node: str) -> bool:
    """Look at each field of ``encoded``, and of the messages in it. ``kind`` is the descriptor of
    the request. Raises NodeTooOld at an unknown field that is no hint. Returns False if it has
    given up after ``most_fields`` fields."""
    from quorumlog.api.serving.wire_fields import fields_in

    messages = [(kind, 0, len(encoded))]
    while messages:
        kind, begin, end = messages.pop()
        for number, content in fields_in(encoded, begin, end):
            most_fields -= 1
            if most_fields < 0:
                return False
            field = kind.fields_by_number.get(number)
            if field is None:
                if number < FIRST_HINT:
                    raise _too_old(node, f"field {number} of {kind.full_name}")
            elif field.message_type is not None and content is not None:
                messages.append((field.message_type, *content))
    return True


def _too_old(node: str, unknown: str) -> NodeTooOld:
    return NodeTooOld(
        f"{node} does not know {unknown}: upgrade it to the release of the caller, or omit the "
        "newer option"
    )
