"""Makes a record of each line of a file.

With ``--input lines``, a record has exactly the bytes between two newlines. Otherwise a text file
from Windows gives the same records as one from Unix. Its first line tells which it is, so a
carriage return in a later line of a Unix file remains data.

Lines are decoded only with ``--encoding``. They are then stored as UTF-8, without carriage returns
at their ends.
"""

from collections.abc import Container, Iterable, Iterator
from typing import Final

from quorumlog._base.text import BYTE_ORDER_MARK, decode_chunks, has_bad_bytes, without_mark
from quorumlog.cli.files.rows import BadRow, Block, ReadOptions, too_large
from quorumlog.cli.files.source import READ_BYTES, Source
from quorumlog.cli.files.text import head_text, not_text
from quorumlog.types import MAX_CONFIGURED_RECORD_BYTES, RecordData

_NO_LAST_LINES: Final = (BYTE_ORDER_MARK.encode(), b"\x1a")
"""An empty file of Notepad, and the Ctrl-Z with which ``copy`` ends the files that it joins."""


def read_lines(source: Source, options: ReadOptions) -> Iterator[Block]:
    """Yield each line as a record, without its end. The last line does not need one.

    With ``key_sep``, the bytes before its first occurrence are the key, and the rest is the value.
    A blank line then gives no record.
    """
    arrivals: Iterator[list[bytes]]
    if options.encoding is not None:
        arrivals = map(_as_from_unix, _split(_as_utf8(source, options.encoding), _NO_LAST_LINES))
    elif options.format == "lines":
        arrivals = _split(source.chunks())
    else:
        arrivals = _without_windows_marks(_split(source.chunks(), _NO_LAST_LINES))
    number = 1
    for lines in arrivals:
        yield _block(lines, number, options.key_sep)
        number += len(lines)


def _as_utf8(source: Source, encoding: str) -> Iterator[bytes]:
    head_text(source, encoding)
    try:
        for text in decode_chunks(source.chunks(), encoding):
            if "\0" in text or has_bad_bytes(text):
                raise not_text("the input", encoding)
            yield text.encode()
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
    is_from_windows = None
    for lines in arrivals:
        if is_from_windows is None:
            is_from_windows = _as_from_unix(lines[:1]) != lines[:1]
        yield _as_from_unix(lines) if is_from_windows else lines


def _as_from_unix(lines: list[bytes]) -> list[bytes]:
    """Files that were joined have a byte order mark in later lines too."""
    return [without_mark(line).removesuffix(b"\r") for line in lines]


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
