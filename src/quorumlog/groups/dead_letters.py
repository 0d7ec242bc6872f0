"""Moves the records that a queue has given up to their dead-letter topic."""

from typing import Final

from quorumlog.groups import headers, keys
from quorumlog.groups.control import IDLE_S, POLL_S, control, rows_of
from quorumlog.groups.keys import Death, Source
from quorumlog.groups.pending import Content
from quorumlog.groups.ports import Topics
from quorumlog.groups.reading import read_again, warn_of_deletion
from quorumlog.tables._pb import table_pb2 as pb
from quorumlog.tables.commands import write_parts
from quorumlog.tables.replica import TableReplica

MAX_BACKLOG: Final = 10_000
"""If this number of records waits for the dead-letter topic, the queue delivers no more."""

_RECORDS: Final = 1000
_BYTES: Final = 256 * 1024
_MAX_TRANSACTIONS: Final = 20


class DeadLetters:
    """One transaction deletes the keys of records and appends them, so each arrives once."""

    def __init__(self, table: str, replica: TableReplica, topics: Topics) -> None:
        self.is_backed_up = False
        self._table = table
        self._group = table.removeprefix(keys.QUEUE_TABLE)
        self._replica = replica
        self._topics = topics

    async def run(self) -> None:
        await control(self._table, self._replica, self._step)

    async def _step(self) -> float:
        replica = self._replica
        rows = list(rows_of(replica.state, keys.DEAD, MAX_BACKLOG))
        self.is_backed_up = len(rows) == MAX_BACKLOG
        if not rows or len(replica.state.parts) >= _MAX_TRANSACTIONS:
            return POLL_S if rows else IDLE_S
        parts: dict[str, pb.Part] = {}
        moved, size_bytes = [], 0
        read: tuple[Source | None, dict[int, Content]] = None, {}
        for key, row in rows[:_RECORDS]:
            parsed, death = keys.parse_numbered(key, keys.DEAD), keys.decode(Death, row.value)
            if parsed is not None and death and not self._topics.is_deleted(parsed[0].number):
                source, offset = parsed
                if read[0] != source or offset not in read[1]:
                    read = source, await read_again(self._topics, source, offset)
                if (content := read[1].get(offset)) is None:
                    warn_of_deletion(source, 1)
                else:
                    size_bytes += len(content.encoded) + len(row.value or b"")
                    if parts and size_bytes > _BYTES:
                        break
                    topic = keys.dead_letter_topic(death.topic, self._group)
                    part = parts.setdefault(topic, pb.Part(topic=topic))
                    _fill(part.records.add(), content, source, offset, death)
            moved.append((key.encode(), row))
        await replica.lead()
        if all(replica.state.rows.get(key) is row for key, row in moved):
            for part in parts.values():
                self._topics.resolve(part)
            changes = replica.new_changes()
            changes.begin()
            for moved_key, _ in moved:
                changes.write(moved_key, None)
            write_parts(changes, list(parts.values()))
            replica.append(changes)
        return POLL_S


def _fill(record: pb.Record, content: Content, source: Source, offset: int, death: Death) -> None:
    record.MergeFromString(content.encoded)
    added = {headers.ATTEMPTS: death.attempts, headers.REASON: death.reason}
    if source.topic == death.topic:  # a record that was redriven has its origin already
        added |= {
            headers.ORIGIN_TOPIC: source.topic,
            headers.ORIGIN_PARTITION: source.partition,
            headers.ORIGIN_OFFSET: offset,
            headers.ORIGIN_TIMESTAMP_MS: content.timestamp_ms,
        }
    for name, value in added.items():
        record.headers[name] = str(value).encode()
