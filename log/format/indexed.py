"""What the key index and the position files know of records.

It is here, below ``key_index/`` and ``positions/``, because their loops in ``loops/`` need it too.
"""

import re
from bisect import bisect_left
from collections.abc import Mapping
from struct import Struct
from typing import Final, NamedTuple, Protocol, overload

from fastcrc.crc64 import xz as crc64

from quorumlog.types import Offset

TYPE: Final = "type"
CODEC: Final = "codec"
DELETION_TYPE: Final = b"quorumlog.stream-deleted"
"""The type of the tombstone with which an event store deletes a stream."""
LABEL_TAGS: Final = {TYPE: b"t", "correlation-id": b"c", "subject": b"s"}
"""The headers of events by which the index finds records, with the first byte of their labels."""

TAGS: Final = "quorumlog-tags"
"""The header with the tags of an event, as a JSON array of strings. Each has a label."""
TAG_LABEL: Final = b"g"
LIBRARY_KEY: Final = b"events"
LIBRARY_TAGS: Final = "meta-tags"
"""The key and the header in which the module for the library eventsourcing stores tags."""

_is_plain_array: Final = re.compile(rb'\["[^"\\]*+(?:","[^"\\]*+)*+"\]').fullmatch

ROW_FIELDS: Final = Struct("<QIQq")
"""A row of a position file (``positions/file.py``), without its checksum."""
WHOLE_BATCH: Final = -2
CRC_BITS: Final = 0xFFFF_FFFF


class KeyedRecord(NamedTuple):
    """What the index needs to know of a record that has a key.

    ``delta`` is its offset minus the base_offset of the batch. ``record_id`` is empty if the record
    has none. For ``labels``, see :func:`label_of`.
    """

    delta: int
    key: bytes
    is_tombstone: bool
    record_id: bytes
    labels: tuple[bytes, ...] = ()


class Entry(NamedTuple):
    """One record of a key."""

    version: int
    offset: Offset
    is_tombstone: bool


def label_of(header: str, value: bytes | None) -> bytes | None:
    """The *label* under which the index has the records with ``value`` in this header, or with any
    value if that is None. For ``TAGS``, the value is one tag. Other records may have the same
    label. None: they are not indexed."""
    tag = TAG_LABEL if header == TAGS else LABEL_TAGS.get(header)
    if tag is None or header == "subject":  # readers only ask whether there is a subject
        return tag
    return None if value is None else tag + crc64(value).to_bytes(8)


def tags_of(key: bytes | None, headers: Mapping[str, bytes]) -> list[bytes]:
    """The tags of a record."""
    value = headers.get(TAGS)
    if value is None and key == LIBRARY_KEY:
        value = headers.get(LIBRARY_TAGS)
    return [] if value is None else tags_in(value)


def tags_in(value: bytes) -> list[bytes]:
    """The tags in a header, in UTF-8. Any producer can write it, so other values have none."""
    if _is_plain_array(value):  # as the event store writes most of them
        return value[2:-2].split(b'","')
    import json  # not at the top: an embedded log starts faster without it

    try:
        parsed = json.loads(value.decode())
    except (ValueError, RecursionError):
        return []
    if not isinstance(parsed, list) or not all(isinstance(each, str) for each in parsed):
        return []
    return [each.encode(errors="surrogatepass") for each in parsed]


def tag_labels(value: bytes) -> tuple[bytes, ...]:
    """The labels of the tags in a header, each once."""
    return tuple(dict.fromkeys([TAG_LABEL + crc64(tag).to_bytes(8) for tag in tags_in(value)]))


# -- the rows of an index, which `key_index/runs/` describes ---------------------------------------

ID: Final = b"i"
KEY: Final = b"k"

NO_VERSION: Final = 1 << 64
"""Above all versions in a history."""


class Numbers(Protocol):
    """The numbers of a value, in memory or in pages."""

    def __len__(self) -> int: ...

    @overload
    def __getitem__(self, at: int, /) -> int: ...

    @overload
    def __getitem__(self, at: slice, /) -> memoryview: ...


def numbers_of(value: bytes | Numbers) -> Numbers:
    return memoryview(value).cast("Q") if isinstance(value, bytes) else value


def name_of(kind: bytes, text: bytes) -> bytes:
    """Names have no zero byte. They keep the order and the prefixes of their texts."""
    return kind + text.replace(b"\1", b"\1\2").replace(b"\0", b"\1\1")


def at_offset(history: Numbers, offset: int) -> int:
    """The first pair with at least this offset."""
    if len(history) == 2 or history[3] >> 1 >= offset:
        return 1
    return bisect_left(range(1, len(history), 2), offset << 1, 1, key=history.__getitem__)


def at_version(history: Numbers, first: int, version: int) -> int:
    """The first pair with at least this version, from the visible pair ``first`` on."""
    size = len(history)
    if history[size - 2] < version:
        return size >> 1
    return bisect_left(range(0, size, 2), version, first, key=history.__getitem__)
