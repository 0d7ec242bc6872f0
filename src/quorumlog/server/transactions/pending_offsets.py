"""The offsets that open transactions commit for a consumer group, as keys of the group's table.

Each partition of each transaction has a key: ``KAFKA_PENDING``, the source, the producer id and the
``after_revision`` of the transaction. So an end finds exactly its own keys, however late it comes
or how often. A commit turns each key into a position and its note, and an abort deletes it.

As in Kafka, the commit that was *sent* last wins, and not the one whose transaction ends last. The
revisions of the keys tell that order. These functions do no I/O.
"""

from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from quorumlog._shared.tables.changes import Changes
from quorumlog._shared.tables.rows import Row
from quorumlog._shared.tables.state import size_of
from quorumlog.errors import TableFull
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.commit_notes import (
    NO_EPOCH,
    NO_OFFSET,
    CommitNote,
    decode_note,
    encode_note,
    note_key,
)
from quorumlog.protocol.group_keys import Source
from quorumlog.protocol.table_limits import MAX_TABLE_BYTES
from quorumlog.server.groups.stores.store import GroupRows, Write
from quorumlog.server.transactions import limits

BATCH_BYTES: Final = 128 * 1024
"""A batch gets no further partition at this size."""


class TransactionKey(NamedTuple):
    """Identifies one transaction of a producer."""

    producer_id: int
    after_revision: int

    @property
    def suffix(self) -> str:
        return f"/{self.producer_id}/{self.after_revision}"


class PendingCommit(NamedTuple):
    """The value of a key: what the commit of the transaction stores for one partition.

    Attributes:
        first_position: the placeholder for partition 0 of the topic, if that has no position by
            then (``kafka/groups/positions.py``).
    """

    position: int
    note: str
    first_position: int


def parse_key(key: str) -> tuple[Source, TransactionKey] | None:
    """None: it is not the key of a pending offset."""
    head, _, tail = key.rpartition("/")
    numbered = keys.parse_numbered(head, keys.KAFKA_PENDING)
    after_revision = keys.number_of(tail)
    if numbered is None or after_revision is None:
        return None
    source, producer_id = numbered
    transaction = TransactionKey(producer_id, after_revision)
    return (source, transaction) if key == _key_of(source, transaction) else None


def transactions_in(rows: GroupRows) -> Iterator[TransactionKey]:
    """The transaction of each pending offset of a group."""
    for key, _ in rows.under(keys.KAFKA_PENDING):
        parsed = parse_key(key)
        if parsed is not None:
            _, transaction = parsed
            yield transaction


def writes_for(
    table: str,
    rows: GroupRows,
    transaction: TransactionKey,
    commits: Mapping[Source, PendingCommit],
) -> list[Write]:
    """Return the writes that store ``commits``. Raises TableFull."""
    if rows.state.size_bytes > MAX_TABLE_BYTES:
        raise TableFull(table, MAX_TABLE_BYTES)
    added = {
        _key_of(source, transaction): keys.encode(commit)
        for source, commit in sorted(commits.items())
    }
    present = {key: row.value for key, row in rows.under(keys.KAFKA_PENDING)}
    bytes_by_partition = Counter[str]()
    for key, value in (present | added).items():
        partition, _producer_id, _after_revision = key.rsplit("/", 2)
        bytes_by_partition[partition] += size_of(key.encode(), value)
    if bytes_by_partition.total() > limits.MAX_PENDING_BYTES:
        raise TableFull(table, limits.MAX_PENDING_BYTES)
    if max(bytes_by_partition.values(), default=0) > limits.MAX_PENDING_BYTES_PER_PARTITION:
        raise TableFull(table, limits.MAX_PENDING_BYTES_PER_PARTITION)
    return [Write(key, value) for key, value in added.items()]


def end(changes: Changes, rows: GroupRows, transaction: TransactionKey, *, is_commit: bool) -> None:
    """Apply or drop the offsets of a transaction, or as many of them as fit into the batch."""
    suffix = transaction.suffix
    pending = rows.under(keys.KAFKA_PENDING)
    for key, row in [(key, row) for key, row in pending if key.endswith(suffix)]:
        if changes.size_bytes >= BATCH_BYTES:
            return
        changes.begin()
        changes.write(rows.stored_key(key), None)
        parsed = parse_key(key)
        commit = keys.decode(PendingCommit, row.value)
        if is_commit and parsed is not None and commit is not None:
            source, _ = parsed
            if not is_superseded(rows, source, row):
                _move(changes, rows, source, commit)
                _keep_later_ones_ahead(changes, rows, source, row)


def is_superseded(rows: GroupRows, source: Source, pending: Row) -> bool:
    """Whether a commit or a reset has set the position since ``pending`` was written.

    A placeholder is neither, nor is the first position that a native member stores when it joins.
    """
    position = rows.get(f"{keys.POSITION}{source}")
    if position is None or position.revision < pending.revision:
        return False
    stored_note = rows.get(note_key(source))
    if stored_note is None or stored_note.revision != position.revision:
        return position.created_revision < position.revision
    note = decode_note(stored_note.value or b"")
    return note is None or note.offset >= 0


def _move(changes: Changes, rows: GroupRows, source: Source, commit: PendingCommit) -> None:
    note = commit.note.encode()
    _write_position(changes, rows, source, commit.position, note)
    first = source._replace(partition=0)
    if rows.get(f"{keys.POSITION}{first}") is None:
        known = decode_note(note) or CommitNote()
        placeholder = known._replace(offset=NO_OFFSET, leader_epoch=NO_EPOCH, metadata="")
        _write_position(changes, rows, first, commit.first_position, encode_note(placeholder))


def _write_position(
    changes: Changes, rows: GroupRows, source: Source, position: int, note: bytes
) -> None:
    changes.write(rows.stored_key(f"{keys.POSITION}{source}"), b"%d" % position)
    changes.write(rows.stored_key(note_key(source)), note)


def _keep_later_ones_ahead(changes: Changes, rows: GroupRows, source: Source, applied: Row) -> None:
    """Write the offsets that were sent after ``applied`` again, in their order. Otherwise its
    position, which has a new revision, would supersede them."""
    others = rows.under(f"{keys.KAFKA_PENDING}{source}/")
    later = {row.revision: (key, row) for key, row in others if row.revision > applied.revision}
    for revision in sorted(later):
        key, row = later[revision]
        changes.begin()
        changes.write(rows.stored_key(key), row.value)


def _key_of(source: Source, transaction: TransactionKey) -> str:
    return f"{keys.KAFKA_PENDING}{source}{transaction.suffix}"
