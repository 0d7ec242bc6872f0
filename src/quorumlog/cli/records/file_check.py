"""Reads a whole file and checks each record, before an import appends the first one.

The checked records go to a temporary file, from which they are appended. So the file is parsed only
once, and nothing that happens to it after the check can reach the topic.
"""

import hashlib
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from typing import IO, TYPE_CHECKING, Final, NamedTuple

from quorumlog._base.scalars import known_ms
from quorumlog.cli.files.importing import sample
from quorumlog.cli.files.importing.parts import InputFile
from quorumlog.cli.files.importing.spool import Spool
from quorumlog.cli.files.rows import BadRow, Block, Excerpt, too_large
from quorumlog.cli.records.read_ahead import ReadAhead
from quorumlog.errors import InvalidArgument, PartitionOutOfRange, RecordTooLarge
from quorumlog.log.format.messages import parse_body
from quorumlog.log.format.records import encode_record, record_data
from quorumlog.protocol.table_limits import MAX_COMMAND_BYTES
from quorumlog.types import MAX_CONFIGURED_RECORD_BYTES, MAX_RECORD_BYTES, RecordData

if TYPE_CHECKING:
    from quorumlog.client.routing.routes import Routes

_TRANSACTION_RECORD_BYTES: Final = MAX_COMMAND_BYTES - 4096
"""The largest record that leaves room for the progress in its transaction."""


@dataclass(frozen=True, slots=True)
class Target:
    """Where the records go.

    Attributes:
        partitions: the number of partitions of the topic.
        partition: the value of ``--partition``.
        in_transactions: whether the import stores its progress.
    """

    topic: str
    partitions: int
    partition: int | None
    in_transactions: bool


class Encoded(NamedTuple):
    """Consecutive records that have passed the check. Each list has an item for each record.

    Attributes:
        numbers: the line or row.
        partitions: None lets the key choose.
        records: the results of ``encode_record``.
    """

    numbers: list[int]
    partitions: list[int | None]
    keys: list[bytes | None]
    records: list[bytes]

    def decoded(self) -> Block:
        """Return the records as a reader has given them."""
        records = [
            RecordData(
                message.value if message.HasField("value") else None,
                key,
                {header.key: header.value for header in message.headers} or None,
                timestamp=known_ms(message.event_time_ms)
                if message.HasField("event_time_ms")
                else None,
            )
            for message, key in zip(
                parse_body(b"".join(self.records)).records, self.keys, strict=True
            )
        ]
        return Block(self.numbers, records, self.partitions)


def hashed(record: bytes, partition: int | None) -> bytes:
    """Return what an encoded record adds to the digest of a progress. All releases agree on it."""
    return record if partition is None else b"%b%d" % (record, partition)


def digests_of(blocks: Iterable[Encoded], counts: Collection[int]) -> dict[int, str]:
    """Return the digest of the first N records, for each N of ``counts`` that ``blocks`` reach."""
    digest, digests = hashlib.sha256(), {}
    last = max(counts, default=0)
    count = 0
    for block in blocks:
        if count >= last:
            break
        for data in map(hashed, block.records, block.partitions):
            digest.update(data)
            count += 1
            if count in counts:
                digests[count] = digest.hexdigest()
    return digests


class CheckedFile:
    """The records and the bad rows of one file.

    Attributes:
        label: what precedes a message about this file: its name, if the command has several.
        content_key, path_key: its keys in the history. A pipe has no path.
        records: their number.
        bad_rows: their number.
        unit: ``line`` or ``row``.
        sample: some hashes of its records, by which a changed copy of the file is recognized.
        known_hashes: those of its hashes that are in the sample of an earlier file.
        excerpt: how to write some of its rows to a file that gives the same records.
        ends_with_newline: whether the last imported line has its end. None if that is unknown.
        has_waiting_line: a half-written last line is left for the next import.
        may_be_cut_off: its last record may be half of a line.
        reinterpreted: for an import whose records came from another reading of the same rows, by
            its id: how many of the present records it has covered.
    """

    def __init__(self, file: InputFile, label: str, temporary_file: IO[bytes]) -> None:
        self.input = file
        self.label = label
        self.content_key: str | None = None
        self.path_key: str | None = None
        self.records = 0
        self.bad_rows = 0
        self.sample: sample.Sample = ()
        self.known_hashes: set[bytes] = set()
        self.unit = "line"
        self.excerpt = Excerpt()
        self.ends_with_newline: bool | None = None
        self.has_waiting_line = False
        self.may_be_cut_off = False
        self.reinterpreted: dict[str, int] = {}
        self._records = Spool(temporary_file)
        self._bad_rows = Spool(temporary_file)

    def add(self, block: Encoded, bad_rows: Sequence[BadRow]) -> None:
        if block.records:
            self._records.append(tuple(block))
            self.records += len(block.records)
        if bad_rows:
            self._bad_rows.append([tuple(row) for row in bad_rows])
            self.bad_rows += len(bad_rows)

    def resembles(self, other: sample.Sample) -> bool:
        """Whether this file or the one with the sample ``other`` has half of the other's rows."""
        return sample.overlap(self.sample, other) or sample.is_contained(other, self.known_hashes)

    def blocks(self) -> Iterator[Encoded]:
        return map(Encoded._make, self._records)

    def numbers(self) -> Iterator[int]:
        """Yield the line or row of each record."""
        for block in self.blocks():
            yield from block.numbers

    def each_bad_row(self) -> Iterator[BadRow]:
        for rows in self._bad_rows:
            yield from map(BadRow._make, rows)

    def bad_rows_digest(self, count: int) -> str:
        """Return the hash of the first ``count`` bad rows."""
        digest = hashlib.sha256()
        for _, row in zip(range(count), self.each_bad_row(), strict=False):
            digest.update(row.encoded())
        return digest.hexdigest()


class Check:
    """Finds each row that the reader or the topic would refuse."""

    def __init__(
        self,
        routes: "Routes",
        target: Target,
        keeps_bad_rows: bool,
        samples: Iterable[sample.Sample],
    ) -> None:
        """Without ``keeps_bad_rows``, the first bad row raises InvalidArgument. ``samples`` are
        those of the earlier imports."""
        self._known_hashes = {each for hashes in samples for each in hashes}
        self._routes = routes
        self._target = target
        self._keeps_bad_rows = keeps_bad_rows
        self._limit_bytes = MAX_RECORD_BYTES
        self._has_asked_for_limit = False

    async def fill(self, file: CheckedFile, blocks: Iterator[Block]) -> None:
        """Add ``blocks`` to ``file``."""
        with closing(ReadAhead(blocks, is_pipe=False)) as reader:
            while (block := await reader.next()) is not None:
                await self._add(file, block)
        self._known_hashes.update(file.sample)

    async def _add(self, file: CheckedFile, block: Block) -> None:
        records = [record_data(each) for each in block.records]
        partitions = self._partitions_of(block)
        encoded = Encoded([], [], [], [])
        accepted: list[RecordData] = []
        bad_rows = list(block.bad_rows)
        for index, record in enumerate(records):
            try:
                data = self._encode(record)
            except InvalidArgument:
                try:
                    data = await self._encode_at_highest_limit(record, block.place(index))
                except InvalidArgument as error:
                    if not self._keeps_bad_rows:
                        raise refusal(error) from None
                    text = _text_of(block, index, record)
                    bad_rows.append(BadRow(block.numbers[index], str(error), text))
                    continue
            accepted.append(record)
            encoded.numbers.append(block.numbers[index])
            encoded.partitions.append(partitions[index])
            encoded.keys.append(record.key)
            encoded.records.append(data)
        if bad_rows and not self._keeps_bad_rows:
            raise refusal(InvalidArgument(bad_rows[0].reason))
        file.add(encoded, sorted(bad_rows))
        hashes = [*map(sample.hash_of, accepted)]
        file.sample = sample.extended(file.sample, hashes)
        file.known_hashes |= self._known_hashes.intersection(hashes)
        file.unit = block.unit
        file.excerpt = block.excerpt

    def _partitions_of(self, block: Block) -> Sequence[int | None]:
        target = self._target
        partitions = block.partitions or [target.partition] * len(block.records)
        for partition in set(partitions):
            if partition is not None and not 0 <= partition < target.partitions:
                raise PartitionOutOfRange(target.topic, partition, target.partitions)
        return partitions

    def _encode(self, record: RecordData) -> bytes:
        data = encode_record(record, self._limit_bytes)
        if self._target.in_transactions and len(data) > _TRANSACTION_RECORD_BYTES:
            # With the whole file, --no-resume would double the rows that are imported already.
            raise InvalidArgument(
                f"the record has {len(data)} bytes, which is too large for a transaction: split "
                "it, or import it from a file of its own with --no-resume"
            )
        return data

    async def _encode_at_highest_limit(self, record: RecordData, place: str) -> bytes:
        """The nodes may allow larger records than the default. They are asked once, on demand."""
        if not self._has_asked_for_limit:
            self._has_asked_for_limit = True
            topic = self._target.topic
            self._limit_bytes = await self._routes.record_limit(topic, MAX_CONFIGURED_RECORD_BYTES)
        try:
            return self._encode(record)
        except RecordTooLarge as error:
            raise too_large(place, error.size_bytes, error.limit_bytes) from None
        except InvalidArgument as error:
            raise InvalidArgument(f"{place}: {error}") from None


def refusal(error: InvalidArgument) -> InvalidArgument:
    """Return the error for a bad row, with the way to import the other rows."""
    error.args = (f"{error}; to set such rows aside, pass --store-rejects FILE",)
    return error


def _text_of(block: Block, index: int, record: RecordData) -> str:
    if block.text_of is not None:
        return block.text_of(index)
    return (record.value or b"").decode(errors="surrogateescape")
