"""The decoders of what a bucket contains."""

import struct
from typing import Final

from fastcrc.crc32 import iscsi as crc32c

from fuzz.target import Target, expect
from quorumlog.errors import ProtocolError, StorageError
from quorumlog.log.format.batch import Draft, Kind
from quorumlog.log.segments.key_ring import KeyRing
from quorumlog.server.partition.bucket.catalog import Catalog, Erasure
from quorumlog.server.partition.bucket.objects import decode_head, encode_object, encode_page
from quorumlog.server.tiering.erasure_checkpoint import Checkpoint, Origin
from quorumlog.types import Index, Offset

_KEYS: Final = KeyRing("a", {"a": bytes(32)}, bytes)
_EXTENT: Final = encode_object([Draft.of(b"", kind=Kind.NOOP).stamp(1, 1, 0, 5)], None, 1)[1]

CATALOG: Final = (
    Catalog.before_first(Offset(0), 2).with_object("a/1", _EXTENT).with_object("b/1", _EXTENT)
)
_ERASED: Final = CATALOG.replaced("c/1", CATALOG.recent, 7, 1).catalog._replace(
    erasure=Erasure(1, Offset(2), Index(3), Offset(1), ("a/1", "b/1"))
)
_CHECKPOINT: Final = Checkpoint(Origin.of(_ERASED, 9), Offset(8), Index(9), range(1, 2), bytes(24))


def _check_catalog(data: bytes) -> None:
    catalog = Catalog.decode(data)
    expect(catalog.encode() == data, "a decoded catalog encodes to the same bytes")
    expect(bool(catalog.object_name(0, _EXTENT)), "every object has a name")
    expect(bool(catalog.outline(())), "a catalog has objects")


def _check_head(data: bytes) -> None:
    expect(bool(decode_head(data, "page", _KEYS).extents), "a head has extents")


def _check_checkpoint(data: bytes) -> None:
    checkpoint = Checkpoint.decode(data, "erasure", _KEYS)
    again = Checkpoint.decode(checkpoint.encode(None), "erasure", None)
    expect(again == checkpoint, "a decoded checkpoint encodes to the same values")


def _with_checksum(data: bytes) -> bytes:
    return data[:-4] + struct.pack("<I", crc32c(data[:-4]))


TIERING_TARGETS: Final = (
    Target(
        "catalog", _check_catalog, (ProtocolError,), lambda: [CATALOG.encode(), _ERASED.encode()]
    ),
    Target(
        "object_head",
        _check_head,
        (StorageError,),
        lambda: [encode_page(CATALOG.recent, keys) for keys in (None, _KEYS)],
        _with_checksum,
    ),
    Target(
        "erasure_checkpoint",
        _check_checkpoint,
        (StorageError,),
        lambda: [_CHECKPOINT.encode(keys) for keys in (None, _KEYS)],
    ),
)
