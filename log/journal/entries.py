"""The entries of a journal as bytes, and which of them continue a log.

The journal is a log. Each of its COMMAND batches is one *journal write*: the batches of several
Raft groups that one flush made durable. The body is the version, 1, in one byte, and then the
*entries*. Little-endian:

======  ====  =====  ===================================
offset  size  field  meaning
======  ====  =====  ===================================
0       8     group  the number of the Raft group
8       n     batch  one batch of its log, not encrypted
======  ====  =====  ===================================

A batch enters the journal only if it has the same term as the batch before it. So an entry needs no
term of its predecessor, and entries never replace each other: see :func:`continuation`.
"""

import struct
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from quorumlog.errors import ProtocolError, StorageError
from quorumlog.log.format.batch import HEADER_SIZE, Batch, Draft, Kind, check_body, decode_header
from quorumlog.types import Buffer, RaftGroupId

_VERSION: Final = b"\x01"
_GROUP: Final = struct.Struct("<Q")


class Entry(NamedTuple):
    """A batch of a Raft group in the journal."""

    group: RaftGroupId
    batch: Batch


def draft_of(entries: Iterable[tuple[RaftGroupId, Iterable[Batch]]]) -> Draft:
    """The write with these batches of these groups."""
    parts: list[Buffer] = [_VERSION]
    for group, batches in entries:
        number = _GROUP.pack(group)
        for batch in batches:
            parts += number, batch.head, batch.body
    return Draft.of(b"".join(parts), kind=Kind.COMMAND)


def entries_of(body: Buffer) -> Iterator[Entry]:
    """The entries in the body of a write. Their batches are views of it.

    Raises:
        ProtocolError: an entry is damaged or incomplete.
        StorageError: a later release has written it.
    """
    view = memoryview(body)
    if not view:
        raise ProtocolError("a journal write must not be empty")
    if view[0] != _VERSION[0]:
        raise StorageError(
            f"the journal has the format version {view[0]}, and this release reads only "
            f"{_VERSION[0]}: start and stop the node with the release that wrote it"
        )
    at = len(_VERSION)
    while at < len(view):
        head_at = at + _GROUP.size
        header = decode_header(view, head_at)
        (group,) = _GROUP.unpack_from(view, at)
        body_at = head_at + HEADER_SIZE
        at = body_at + header.body_length
        batch = Batch(header, view[head_at:body_at], view[body_at:at])
        check_body(header, batch.body)
        yield Entry(RaftGroupId(group), batch)


def continuation(
    journaled: Iterable[Batch], *, next_index: int, end_offset: int, last_term: int
) -> list[Batch]:
    """The batches among ``journaled`` that continue a log with this end.

    The others are in the log already, or a later leader has replaced them. The first batch of each
    term is flushed to its segment, so only batches of ``last_term`` can be missing there. They come
    from the leader that made the last batch of the log, and so they fit it (Raft §5.3, Log
    Matching). That holds even for a batch that was truncated: a replica may always have more of a
    leader's log than it has acknowledged.

    Args:
        journaled: the batches of one Raft group, in the order of the journal.
    """
    found = []
    for batch in journaled:
        header = batch.header
        is_next = header.index == next_index and header.base_offset == end_offset
        if is_next and header.term == last_term:
            found.append(batch)
            next_index, end_offset = header.next_index, header.next_offset
    return found


def stranded(
    journaled: Iterable[Batch], *, next_index: int, end_offset: int, last_term: int, saved_term: int
) -> list[Batch]:
    """The batches among ``journaled`` which show that a log with this end has lost batches: they
    are later than it and than its :func:`continuation`.

    A truncation leaves such batches too. But only the leader of a later term truncates a log, and
    the replica saves that term first. So only batches of ``saved_term`` or later count.
    """
    batches = list(journaled)
    tail = continuation(batches, next_index=next_index, end_offset=end_offset, last_term=last_term)
    reached = last_term, tail[-1].header.index if tail else next_index - 1
    later = (each for each in batches if (each.header.term, each.header.index) > reached)
    return [each for each in later if each.header.term >= saved_term]
