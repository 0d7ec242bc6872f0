"""Makes a record of each line of a file.

With ``--input lines``, a record has exactly the bytes between two newlines. Otherwise a text file
from Windows gives the same records as one from Unix. Its first line tells which it is, so a
carriage return in a later line of a Unix file remains data.
"""

import codecs
from collections.abc import Container, Iterable, Iterator
from typing import Final

from quorumlog.cli.files.rows import BadRow, Block, ReadOptions, too_large
from quorumlog.cli.files.source import READ_BYTES, Source
from quorumlog.cli.files.text import encoding_of, is_binary, not_text
from quorumlog.types import MAX_CONFIGURED_RECORD_BYTES, RecordData

_NO_LAST_LINES: Final = (codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE, b"\x1a")
"""An empty file of Notepad, and the Ctrl-Z with which ``copy`` ends the files that it joins."""


def read_lines(source: Source, options: ReadOptions) -> Iterator[Block]:
    """Yield each line as a record, without its end. The last line does not need one.

    With ``key_sep``, the bytes before its first occurrence are the key, and the rest is the value.
    A blank line then gives no record.
    """
    if options.format == "lines":
        arrivals = _split(source.chunks())
    else:
        chunks = _as_utf8(source) if is_wide_text(source.head) else source.chunks()
        arrivals = _without_windows_marks(_split(chunks, _NO_LAST_LINES))
    number = 1
    for lines in arrivals:
        yield _block(lines, number, options.key_sep)
        number += len(lines)


def is_wide_text(head: bytes) -> bool:
    """Whether a file looks binary only because it is UTF-16 or UTF-32 with a byte order mark."""
    text = head.decode(encoding_of(head, None), "replace")
    return text.startswith("\ufeff") and is_binary(head) and not is_binary(text.encode())


def _as_utf8(source: Source) -> Iterator[bytes]:
    encoding = encoding_of(source.head, None)
    try:
        yield from map(str.encode, codecs.iterdecode(source.chunks(), encoding))
    except UnicodeError:
        raise not_text("the input", encoding) from None


def _split(chunks: Iterable[bytes], no_last_lines: Container[bytes] = ()) -> Iterator[list[bytes]]:
    """Yield the lines that have arrived, at least one, without their newlines."""
    rest: list[bytes] = []  # the parts of the line whose end has not arrived
    rest_bytes, number = 0, 1
    for data in chunks:
        first, newline, others = data.partition(b"\n")
        rest.append(first)
        rest_bytes += len(first)
        if newline:
            lines = others.split(b"\n")
            last = lines.pop()
            yield [b"".join(rest), *lines]
            number += 1 + len(lines)
            rest, rest_bytes = [last], len(last)
        if rest_bytes > MAX_CONFIGURED_RECORD_BYTES + READ_BYTES:
            # The rest of the line is not read, because it may be endless.
            raise too_large(f"line {number}", rest_bytes, MAX_CONFIGURED_RECORD_BYTES, "more than ")
    last = b"".join(rest)
    if last and last not in no_last_lines:
        yield [last]


def _without_windows_marks(arrivals: Iterable[list[bytes]]) -> Iterator[list[bytes]]:
    """Files that were joined have a byte order mark in later lines too."""
    is_from_windows = None
    for lines in arrivals:
        if is_from_windows is None:
            is_from_windows = lines[0].startswith(codecs.BOM_UTF8) or lines[0].endswith(b"\r")
        if is_from_windows:
            yield [line.removeprefix(codecs.BOM_UTF8).removesuffix(b"\r") for line in lines]
        else:
            yield lines


def _block(lines: list[bytes], first: int, key_sep: str | None) -> Block:
    if key_sep is None:
        return Block(range(first, first + len(lines)), lines)
    separator = key_sep.encode()
    numbers: list[int] = []
    records: list[RecordData] = []
    bad_rows: list[BadRow] = []

    def text_of_line(number: int) -> str:
        return lines[number - first].decode(errors="surrogateescape")

    for number, line in enumerate(lines, first):
        key, found, value = line.partition(separator)
        if found:
            numbers.append(number)
            records.append(RecordData(value, key))
        elif line.strip():
            reason = f"line {number} has no key separator {key_sep!r}"
            bad_rows.append(BadRow(number, reason, text_of_line(number)))
    return Block(numbers, records, bad_rows=bad_rows, text_of=lambda at: text_of_line(numbers[at]))
