"""Encodes the results of handlers as JSON.

A *document* is made of dicts, lists, dataclasses and scalars. Integers that JavaScript would round
become strings. A *page* is one part of a long list, with a limit on its items and its bytes.
"""

import json
from dataclasses import fields, is_dataclass
from http import HTTPStatus
from typing import Any, Final

from quorumlog._shared.net.http_server.messages import Response
from quorumlog.server.http.schemas import MAX_EXACT

JSON: Final = "application/json"
BINARY: Final = "application/octet-stream"
PAGE_BYTES: Final = 1024 * 1024

_ENCODER: Final = json.JSONEncoder(ensure_ascii=False)


def encode(document: object) -> bytes:
    return _ENCODER.encode(_plain(document)).encode()


def _plain(value: Any) -> object:
    if value is None or isinstance(value, str | float):
        return value
    if isinstance(value, int):
        return value if abs(value) <= MAX_EXACT else str(value)
    if isinstance(value, dict):
        return {name: _plain(member) for name, member in value.items()}
    if is_dataclass(value):
        return {field.name: _plain(getattr(value, field.name)) for field in fields(value)}
    return [*map(_plain, value)]


def json_response(encoded: bytes) -> Response:
    return Response(HTTPStatus.OK, encoded + b"\n", JSON)


def raw_response(value: bytes) -> Response:
    return Response(HTTPStatus.OK, value, BINARY)


class Page:
    """A list whose items are encoded one by one, so that its owner can pause, and end it early."""

    def __init__(self, limit: int = 0) -> None:
        self._limit = limit
        self._items: list[bytes] = []
        self._size_bytes = 0

    def __len__(self) -> int:
        return len(self._items)

    @property
    def is_full(self) -> bool:
        return len(self._items) >= self._limit or self._size_bytes >= PAGE_BYTES

    def add(self, document: object) -> None:
        self.add_encoded(encode(document))

    def add_encoded(self, item: bytes) -> None:
        self._items.append(item)
        self._size_bytes += len(item)

    def as_array(self) -> Response:
        return json_response(b"[%s]" % b", ".join(self._items))

    def as_member(self, name: str, **others: object) -> Response:
        return json_response(self.encode_in(name, others))

    def encode_in(self, name: str, others: dict[str, object]) -> bytes:
        """Return an object with this list, and with at least one other member."""
        # The list takes the place of the opening brace of the other members.
        items = b", ".join(self._items)
        rest = encode(others)[1:]
        return b'{"%s": [%s], %s' % (name.encode(), items, rest)
