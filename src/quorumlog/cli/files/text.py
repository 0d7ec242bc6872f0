"""Splits the text of a file into lines for the readers of CSV and JSON, and refuses what is not
text. In all functions, ``encoding`` is the value of ``--encoding``, and None is UTF-8."""

import io
import re
from collections.abc import Iterator
from typing import Final

from quorumlog._base.text import decode_chunks, has_foreign_mark
from quorumlog.cli.files.rows import too_large
from quorumlog.cli.files.source import Source
from quorumlog.errors import InvalidArgument
from quorumlog.types import MAX_CONFIGURED_RECORD_BYTES

MAX_LINE_CHARACTERS: Final = 8 * MAX_CONFIGURED_RECORD_BYTES
"""JSON takes up to six characters for a byte of a record."""

UTF_16_ADVICE: Final = "pass --encoding utf-16 (utf-16-le without a byte order mark)"

_SAMPLE_BYTES: Final = 8192
_CONTROL: Final = re.compile(rb"[\x01-\x08\x0e-\x1a]")


def is_binary(head: bytes) -> bool:
    """Whether a file that begins with ``head`` is evidently not made of lines of bytes."""
    sample = head[:_SAMPLE_BYTES]
    if b"\0" in sample or sample.startswith(b"%PDF-"):
        return True
    # Not one control character alone, because Hive and FIX separate their fields with one.
    return len(set(_CONTROL.findall(sample))) > 4


def head_text(source: Source, encoding: str | None) -> str:
    """Return the text of ``source.head``. Raises InvalidArgument if it has another encoding."""
    if has_foreign_mark(source.head, encoding):
        raise InvalidArgument(
            f"the input has a byte order mark, but not that of {encoding or 'utf-8'}: name its "
            "format and its encoding, such as --input csv --encoding utf-16, or --input lines "
            "--encoding utf-16 for plain text"
        )
    try:
        return next(decode_chunks([source.head], encoding))
    except UnicodeError:
        raise not_text("the input", encoding) from None


def text_lines(source: Source, encoding: str | None) -> Iterator[list[str]]:
    """Yield the lines that have arrived, with their ends (LF, CRLF or CR).

    Bytes that are not text stay in their line, so that they spoil only their own row. So does half
    a character at the end of the file. ``has_bad_bytes`` finds both.

    A NUL byte raises InvalidArgument. So does a file that is written meanwhile, but it may grow if
    ``Source.end_at`` has fixed where the reading ends.
    """
    head_text(source, encoding)
    rest: list[str] = []  # the parts of the line whose end has not arrived
    rest_characters, number = 0, 1
    try:
        for text in decode_chunks(source.chunks(), encoding):
            source.check_unchanged()
            if "\0" in text:
                lines_until_nul = _split("".join(rest) + text[: text.index("\0") + 1])
                raise InvalidArgument(
                    f"line {number + len(lines_until_nul) - 1} has a NUL byte: the file is binary "
                    f"or damaged; if it is UTF-16, {UTF_16_ADVICE}"
                )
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
    except UnicodeError:
        raise not_text(f"line {number} or a later one", encoding) from None
    # Programs for DOS end a file with Ctrl-Z.
    yield _split("".join(rest).removesuffix("\x1a"))


def is_cut_off(text: str) -> bool:
    """Whether the file ends in the row ``text``, before its line end."""
    return not text.endswith(("\n", "\r"))


def not_text(place: str, encoding: str | None) -> InvalidArgument:
    """Return the error for bytes that are not valid in ``encoding``."""
    if encoding is not None:
        return InvalidArgument(
            f"{place} is not valid {encoding}: correct it, or pass another --encoding"
        )
    return InvalidArgument(
        f"{place} is not valid utf-8: correct it, or pass the encoding of the file, such as "
        "--encoding cp1252 for Excel in western Europe and America"
    )


def _split(text: str) -> list[str]:
    # str.splitlines would also split at characters such as U+2028.
    return io.StringIO(text, newline="").readlines()
