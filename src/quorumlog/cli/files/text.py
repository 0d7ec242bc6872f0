"""Recognizes text and its encoding, and decodes its lines for the readers of CSV and JSON."""

import codecs
import io
import re
from collections.abc import Iterator
from typing import Final

from quorumlog.cli.files.rows import too_large
from quorumlog.cli.files.source import Source
from quorumlog.errors import InvalidArgument
from quorumlog.types import MAX_CONFIGURED_RECORD_BYTES

MAX_LINE_CHARACTERS: Final = 8 * MAX_CONFIGURED_RECORD_BYTES
"""JSON takes up to six characters for a byte of a record."""

_SAMPLE_BYTES: Final = 8192
_CONTROL: Final = re.compile(rb"[\x01-\x08\x0e-\x1a]")
_BAD_BYTE: Final = re.compile("[\ud800-\udfff]")
"""The decoder turns a byte that is not text into a lone surrogate."""
_MARKS: Final = {
    codecs.BOM_UTF32_LE: "utf-32-le",
    codecs.BOM_UTF32_BE: "utf-32-be",
    codecs.BOM_UTF16_LE: "utf-16-le",
    codecs.BOM_UTF16_BE: "utf-16-be",
    codecs.BOM_UTF8: "utf-8",
}
"""The byte order marks. That of UTF-32 LE comes first, because it begins with that of UTF-16 LE."""


def is_binary(head: bytes) -> bool:
    """Whether a file that begins with ``head`` is evidently not made of lines of bytes."""
    sample = head[:_SAMPLE_BYTES]
    if b"\0" in sample or sample.startswith(b"%PDF-"):
        return True
    # Not one control character alone, because Hive and FIX separate their fields with one.
    return len(set(_CONTROL.findall(sample))) > 4


def encoding_of(head: bytes, given: str | None) -> str:
    """Return the encoding of a file that begins with ``head``. ``given`` is ``--encoding``.

    A byte order mark decides. Without one, UTF-16 shows in the zero byte of each ASCII character.
    """
    for mark, encoding in _MARKS.items():
        if head.startswith(mark):
            return encoding
    if given is None and re.match(rb"(?:[\t-~]\0){4}", head):
        return "utf-16-le"
    if given is None and re.match(rb"(?:\0[\t-~]){4}", head):
        return "utf-16-be"
    return given or "utf-8"


def text_lines(source: Source, encoding: str | None) -> Iterator[list[str]]:
    """Yield the lines that have arrived, with their ends (LF, CRLF or CR), and without a byte order
    mark.

    Bytes that are not text stay in their line, so that they spoil only their own row. So does half
    a character at the end of the file. ``has_bad_bytes`` finds both.

    A NUL byte raises InvalidArgument. So does a file that is written meanwhile, but it may grow if
    ``Source.end_at`` has fixed where the reading ends.
    """
    encoding = encoding_of(source.head, encoding)
    decoder = codecs.getincrementaldecoder(encoding)("surrogateescape")
    rest: list[str] = []  # the parts of the line whose end has not arrived
    rest_characters, number = 0, 1
    for data in source.chunks():
        source.check_unchanged()
        try:
            text = decoder.decode(data)
        except UnicodeError:
            raise not_text(f"line {number} or a later one", encoding) from None
        if number == 1 and not rest_characters:
            text = text.lstrip("\ufeff")
        if "\0" in text:
            lines_until_nul = _split("".join(rest) + text[: text.index("\0") + 1])
            place = f"line {number + len(lines_until_nul) - 1}"
            raise InvalidArgument(f"{place} has a NUL byte: the file is binary or damaged")
        follows_cr = bool(rest) and rest[-1].endswith("\r")
        rest.append(text)
        rest_characters += len(text)
        # The parts of a long line are joined only once.
        if follows_cr or "\n" in text or "\r" in text:
            lines = _split("".join(rest))
            # A line that ends with CR waits too, because an LF may follow.
            last = "" if lines[-1].endswith("\n") else lines.pop()
            rest, rest_characters = [last], len(last)
            yield lines
            number += len(lines)
        if rest_characters > MAX_LINE_CHARACTERS:
            place = f"line {number}"
            raise too_large(place, rest_characters, MAX_CONFIGURED_RECORD_BYTES, "more than ")
    source.check_unchanged()
    # Programs for DOS end a file with Ctrl-Z.
    yield _split(("".join(rest) + _end_of(decoder)).removesuffix("\x1a"))


def is_cut_off(text: str) -> bool:
    """Whether the file ends in the row ``text``, before its line end."""
    return not text.endswith(("\n", "\r"))


def has_bad_bytes(text: str) -> bool:
    """Whether ``text``, decoded with ``surrogateescape``, had bytes that are not valid."""
    return not text.isascii() and _BAD_BYTE.search(text) is not None


def not_text(place: str, encoding: str) -> InvalidArgument:
    """Return the error for bytes that are not valid in ``encoding``."""
    if encoding != "utf-8":
        # A byte order mark overrides --encoding, and cp1252 may be what has just failed.
        return InvalidArgument(f"{place} is not valid {encoding}: correct it, or save it as UTF-8")
    return InvalidArgument(
        f"{place} is not valid {encoding}: correct it, or pass the encoding of the file, such as "
        "--encoding cp1252 for Excel in western Europe and America"
    )


def _end_of(decoder: codecs.IncrementalDecoder) -> str:
    """Return what ``decoder`` holds back at the end of the file: half a character, as bad bytes."""
    try:
        return decoder.decode(b"", final=True)
    except UnicodeError:
        return "\udcff"  # surrogateescape cannot keep all bytes of UTF-16


def _split(text: str) -> list[str]:
    # str.splitlines would also split at characters such as U+2028.
    return io.StringIO(text, newline="").readlines()
