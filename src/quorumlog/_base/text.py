"""Turns the bytes of a file or a request into text.

Text is UTF-8 unless the user names another encoding, and Python's codec decodes it. Nothing is
detected, and no second encoding is tried. A *byte order mark* is the character U+FEFF, with which
Windows programs begin a file. It is not part of the text.

Each invalid byte becomes a lone surrogate, as with ``surrogateescape``. So the reader of a large
file can refuse only the row that has it, and no exception carries the bytes of a secret.
"""

import codecs
import re
from collections.abc import Iterable, Iterator
from typing import Final

BYTE_ORDER_MARK: Final = "\ufeff"

_MARK: Final = re.compile(rb"\xef\xbb\xbf|\xff\xfe(?:\0\0)?|(?:\0\0)?\xfe\xff")
"""The byte order mark in UTF-8, UTF-16 and UTF-32."""
_BAD_BYTE: Final = re.compile("[\ud800-\udfff]")


class NotText(ValueError):
    """The message has the cause and the remedy, and follows the name of the input."""


def text_of(data: bytes) -> str:
    """Return the text of a whole input in UTF-8. Raises NotText."""
    text = data.decode(errors="surrogateescape").removeprefix(BYTE_ORDER_MARK)
    # UTF-16 without a byte order mark is often valid UTF-8, with a NUL beside each letter.
    if "\0" in text or has_bad_bytes(text):
        raise NotText("is not text in UTF-8: save it as UTF-8")
    return text


def decode_chunks(chunks: Iterable[bytes], encoding: str | None = None) -> Iterator[str]:
    """Yield the text of each chunk, and at last that of an incomplete character, or ``""``.

    The caller checks the text for NUL, and with :func:`has_bad_bytes`.

    Raises:
        UnicodeError: ``encoding``, such as UTF-16, cannot continue after an invalid byte.
    """
    decoder = codecs.getincrementaldecoder(encoding or "utf-8")("surrogateescape")
    has_begun = False
    for data in chunks:
        text = decoder.decode(data)
        if not has_begun:
            text = text.lstrip(BYTE_ORDER_MARK)
            has_begun = bool(text)
        yield text
    try:
        yield decoder.decode(b"", final=True)
    except UnicodeError:
        yield "\udcff"  # surrogateescape cannot keep all bytes of UTF-16


def has_bad_bytes(text: str) -> bool:
    """Whether ``text`` was decoded from bytes that are not valid in their encoding."""
    return not text.isascii() and _BAD_BYTE.search(text) is not None


def has_foreign_mark(head: bytes, encoding: str | None = None) -> bool:
    """Whether the input begins with the byte order mark of another encoding, and so has to be
    refused. An encoding such as cp1252 would decode it without an error, as the wrong text."""
    mark = _MARK.match(head)
    if mark is None:
        return False
    return mark[0].decode(encoding or "utf-8", "replace") not in ("", BYTE_ORDER_MARK)


def without_mark(line: bytes) -> bytes:
    """For lines that stay bytes, and need not be text."""
    return line.removeprefix(codecs.BOM_UTF8)
