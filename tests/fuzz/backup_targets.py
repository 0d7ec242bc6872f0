"""The decoders of the backups of a cluster. An input is their JSON, before it is compressed."""

import gzip
from typing import Final

from fuzz.target import Target, expect
from quorumlog.backups.cluster.stored.manifest import (
    Boundary,
    LogEntry,
    Manifest,
    ObjectCopy,
    ObjectList,
    Offsets,
    Stored,
    Uploaded,
    backup_of,
    decode_list,
    encode_list,
)
from quorumlog.errors import Corrupt, UnusableDirectory
from quorumlog.types import RaftGroupId

_ID: Final = "20260131T120000Z-77cefc"
_OBJECT: Final = Stored(f"logs/{_ID}/1-0", 500, 7, Boundary(5, 3, 0, 1000))
_PART: Final = Stored(f"logs/{_ID}/pack-1", 100, 8, Boundary(9, 4, 1, 2000), 64)
_COPIES: Final = (ObjectCopy(_OBJECT, 0, 216, 11, 0, 12), ObjectCopy(_OBJECT, 3, 216, 13, 1, 14))
_UPLOADED: Final = Uploaded(0, 1, (ObjectList(_PART, 1000),), (Offsets(1, 2),))
_LOGS: Final = {RaftGroupId(1): LogEntry(_OBJECT.end, (_PART,), _PART, uploaded=_UPLOADED)}
_MANIFEST: Final = Manifest(_ID, "", "cluster", "0.4.0", 1, 2, 3, "", 1, 600, _LOGS)


def _check_list(text: bytes) -> None:
    copies = decode_list(gzip.compress(text), "list")
    expect(decode_list(encode_list(copies), "list") == copies, "a list is read back equal")
    expect(all(backup_of(each.stored.name) for each in copies), "a name stays in the location")


def _check_manifest(text: bytes) -> None:
    manifest = Manifest.decode(gzip.compress(text), "manifest")
    expect(all(backup_of(it.name) for it in manifest.objects()), "a name stays in the location")


BACKUP_TARGETS: Final = (
    Target("backup_list", _check_list, (Corrupt,), lambda: [gzip.decompress(encode_list(_COPIES))]),
    Target(
        "backup_manifest",
        _check_manifest,
        (Corrupt, UnusableDirectory),
        lambda: [gzip.decompress(_MANIFEST.encode())],
    ),
)
