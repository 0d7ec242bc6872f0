"""The note that a commit of Kafka's protocol stores beside its position, as JSON.

A consumer group of Kafka's clients keeps its positions under the same keys as a native group, so
that either kind can continue where the other stopped. Kafka's commits have further fields, which
its clients expect to get back. The Kafka port stores those in a second key of the group's table.

A position is the next offset to read in one partition, and a ``Source`` names that partition. A
native group uses quorumlog's own client, which reads notes too (``missing_positions.py``).
"""

import json
from typing import Final, NamedTuple

from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.group_keys import Source

NO_OFFSET: Final = -1
NO_EPOCH: Final = -1

_MAX_METADATA_BYTES: Final = 2**15 - 1
_MAX_TIME_MS: Final = 253_402_300_799_999
"""The end of the year 9999."""


class CommitNote(NamedTuple):
    """What a commit has in addition to the position.

    Attributes:
        offset: the committed offset. Negative if the partition has no commit: its position key
            exists then, but a consumer must not start from it.
        leader_epoch: the epoch that the client has sent with the offset, or ``NO_EPOCH``.
        metadata: a text that the client has chosen.
        cluster: the id of the cluster in which ``leader_epoch`` is valid.
        time_ms: when the commit was stored. Release 0.3 does not write it.
        by_member: a member of the group has committed, and not a tool.
    """

    offset: int = NO_OFFSET
    leader_epoch: int = NO_EPOCH
    metadata: str = ""
    cluster: str = ""
    time_ms: int | None = None
    by_member: bool = False


def note_key(source: Source) -> str:
    return f"{keys.KAFKA_COMMIT}{source}"


_ENCODER: Final = json.JSONEncoder(separators=(",", ":"))
"""``json.dumps`` would create one for each partition of a commit."""


def encode_note(note: CommitNote) -> bytes:
    return _ENCODER.encode(note._asdict()).encode()


def decode_note(data: bytes) -> CommitNote | None:
    """Return None if ``data`` is not a note. Fields of later releases are ignored."""
    try:
        tree = json.loads(data)
        note = CommitNote(
            tree["offset"],
            tree["leader_epoch"],
            tree["metadata"],
            tree["cluster"],
            tree.get("time_ms"),
            tree.get("by_member") is True,
        )
        metadata_bytes = len(str.encode(note.metadata))
    except (ValueError, KeyError, TypeError, RecursionError):
        return None
    # Any client can write the key, and the values must fit into the fields of Kafka's responses.
    is_valid = (
        _is_between(note.offset, -(2**63), 2**63 - 1)
        and _is_between(note.leader_epoch, NO_EPOCH, 2**31 - 1)
        and metadata_bytes <= _MAX_METADATA_BYTES
        and (note.time_ms is None or _is_between(note.time_ms, 0, _MAX_TIME_MS))
    )
    return note if is_valid else None


def marks_placeholder(data: bytes) -> bool:
    """Whether ``data`` is a note which says that the position of its revision is no commit."""
    note = decode_note(data)
    return note is not None and note.offset < 0


def _is_between(value: object, lowest: int, highest: int) -> bool:
    return type(value) is int and lowest <= value <= highest
