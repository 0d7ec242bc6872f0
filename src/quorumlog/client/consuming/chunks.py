"""What ``work`` keeps of the records of a topic, to decode them again or to store dead letters."""

from collections.abc import Mapping
from itertools import chain
from typing import Any, cast

from quorumlog._shared.handlers.window import Chunk
from quorumlog.client.consuming.consumed import decoded_or_error, versions_for
from quorumlog.client.consuming.record_pages import PagePart
from quorumlog.client.models import ConsumedRecord, as_redriven
from quorumlog.codec import Codec
from quorumlog.errors import UndecodableValue


class RecordChunk(Chunk):
    """It keeps its page until a record is needed again, which most never are."""

    def __init__(
        self, offsets: list[int], size_bytes: int, codec: Codec[Any] | None, part: PagePart | None
    ) -> None:
        super().__init__(offsets, size_bytes)
        self._codec = codec
        self._part = part
        self._is_compressed = part is not None and not part.page.is_plain
        self._stored: dict[int, ConsumedRecord] = {}
        self._versions: Mapping[int, int] = {}

    @staticmethod
    def of_record(
        number: int, stored: ConsumedRecord, version: int, codec: Codec[Any] | None
    ) -> "RecordChunk":
        """For a record from outside of the log's order. ``number`` is negative."""
        chunk = RecordChunk([number], 0, codec, None)
        chunk._stored, chunk._versions = {number: stored}, {stored.offset: version}
        return chunk

    def stored(self, offset: int) -> ConsumedRecord:
        """The record without the codec."""
        self._unpack()
        return self._stored[offset]

    def version(self, offset: int) -> int:
        """That of the record within its key. It is -1 unless the codec needs it."""
        stored = self.stored(offset)
        return self._versions.get(stored.offset, -1)

    def decode(self, offset: int) -> ConsumedRecord[Any]:
        record = self.stored(offset)
        if record.headers:
            record = record._replace(headers=dict(record.headers))
        if self._codec is not None:
            decoded = decoded_or_error(self._codec, self._versions, record)
            record = in_place_of(decoded) if isinstance(decoded, UndecodableValue) else decoded
        return as_redriven(record) if offset < 0 else record

    def keep_only(self, offsets: list[int]) -> None:
        if offsets:
            self._unpack()
        self._part = None
        self._stored = {at: self._stored[at] for at in offsets}
        size_bytes = sum(map(_size_of, self._stored.values()))
        # The limits are for stored bytes. So far, it had the average size of its page.
        self.size_bytes = min(size_bytes, self.size_bytes) if self._is_compressed else size_bytes

    def _unpack(self) -> None:
        if (part := self._part) is None:
            return
        self._stored = {each.offset: each for each in chain.from_iterable(part.record_runs())}
        if self._codec is not None:
            versions = versions_for(self._codec, part.page, part.start, part.end)
            self._versions = {at: versions[at] for at in self._stored if at in versions}
        self._part = None


def _size_of(record: ConsumedRecord) -> int:
    header_bytes = sum(len(name) + len(value or b"") for name, value in record.headers.items())
    return len(record.value or b"") + len(record.key or b"") + header_bytes


def in_place_of(error: UndecodableValue) -> ConsumedRecord[Any]:
    """An undecodable record takes its turn like others, with the error as its value."""
    return cast("ConsumedRecord[Any]", error.record)._replace(value=error)
