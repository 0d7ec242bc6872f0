"""Reads JSON from callers, one document at a time.

``json.loads`` cannot pause or stop: 4 MiB of ``[[],[],…`` would block the event loop, and take 100
MiB. So the module ``json`` decodes only the strings and numbers.
"""

import json
import re
from collections.abc import Iterator
from typing import Final, NoReturn

from quorumlog._base.text import NotText, text_of
from quorumlog.errors import InvalidArgument

_MAX_DEPTH: Final = 8

_SPACE: Final = re.compile(r"[ \t\r\n]*")


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(name)


_DECODER: Final = json.JSONDecoder(parse_constant=_refuse_constant)


def documents(body: bytes, max_values: int) -> Iterator[object]:
    """Return the elements of an array, or else the documents that follow one another, as in NDJSON.

    Args:
        max_values: of each document. The caller can pause only between documents.

    Raises:
        InvalidArgument: the body is not JSON, or a document exceeds the limits.
    """
    try:
        reader = _Reader(text_of(body), max_values)
    except NotText as error:
        raise InvalidArgument(f"the body {error}") from None
    if reader.take("["):
        for _ in reader.elements("]"):
            yield reader.document()
        if reader.peek():
            reader.fail("the end of the body")
    while reader.peek():
        yield reader.document()


class _Reader:
    """A cursor in a JSON text, which parses arrays and objects itself and counts their values."""

    def __init__(self, text: str, max_values: int) -> None:
        self._text = text
        self._max_values = max_values
        self._at = 0
        self._values = 0

    def peek(self) -> str:
        """Return the next character after white space, or nothing at the end."""
        # The pattern also matches no characters, so the result is never None.
        self._at = _SPACE.match(self._text, self._at).end()  # type: ignore[union-attr]
        return self._text[self._at : self._at + 1]

    def take(self, character: str) -> bool:
        """Pass over ``character`` if it comes next, and return whether it does."""
        is_next = self.peek() == character
        self._at += is_next
        return is_next

    def elements(self, end: str) -> Iterator[None]:
        """Yield before each element of an array or an object, which the caller reads."""
        if self.take(end):
            return
        yield
        while not self.take(end):
            if not self.take(","):
                self.fail(f"a comma or {end}")
            yield

    def document(self) -> object:
        self._values = 0
        return self._value(0)

    def _value(self, depth: int) -> object:
        self._values += 1
        if self._values > self._max_values or depth > _MAX_DEPTH:
            self.fail(f"at most {self._max_values} values and {_MAX_DEPTH} levels in a document")
        if self.take("["):
            return [self._value(depth + 1) for _ in self.elements("]")]
        if not self.take("{"):
            return self._scalar()
        members: dict[object, object] = {}
        for _ in self.elements("}"):
            if self.peek() != '"':
                self.fail("a name in double quotes")
            name = self._scalar()
            if name in members:
                self.fail("each name only once")
            if not self.take(":"):
                self.fail("a colon")
            members[name] = self._value(depth + 1)
        return members

    def _scalar(self) -> object:
        try:
            value, self._at = _DECODER.raw_decode(self._text, self._at)
        except ValueError:
            self.fail("a string, a number, true, false or null")
        return value

    def fail(self, expected: str) -> NoReturn:
        line = self._text.count("\n", 0, self._at) + 1
        column = self._at - self._text.rfind("\n", 0, self._at)
        raise InvalidArgument(
            f"the body is not valid JSON: expected {expected} in line {line}, column {column}"
        ) from None
