"""Finds the readers that wait for a record, at a cost that does not depend on their number.

Thousands of subscriptions may wait at the end of one log, each for other records. A *selector* says
which ones: those of a key, of a prefix of keys, or with a value in a header. Waking all readers at
each append, or testing each selector, would make appends slow.

So the selectors are the keys of a dictionary. For each new record, :class:`SelectorIndex` forms the
few selectors that could select it, and looks them up. With prefixes of the lengths 2 and 5 in use,
the key ``order-7`` takes three lookups: the key itself, and the prefixes ``or`` and ``order``.

The index only names the readers, and its caller wakes them. Nodes use it for subscriptions and for
the watches of tables, embedded logs for their watches, and clients to pass on the records that a
node has sent.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Generic, NamedTuple, TypeVar

from quorumlog.log.format.batch import Batch, Kind
from quorumlog.log.format.compression import decompress
from quorumlog.log.format.messages import parse_body, parse_plain
from quorumlog.types import VersionedRecord

if TYPE_CHECKING:
    from quorumlog.log._pb.record_pb2 import RecordBatch
    from quorumlog.log.format.page import Page

T = TypeVar("T")


class Selector(NamedTuple):
    """A description of the records that a reader waits for: those whose key is ``value``, or with
    ``is_prefix`` begins with it. With ``header``, those in which that header is ``value``."""

    value: bytes
    is_prefix: bool = False
    header: str = ""

    def selects(self, record: VersionedRecord) -> bool:
        if self.header:
            return record.headers.get(self.header) == self.value
        if self.is_prefix:
            return record.key is not None and record.key.startswith(self.value)
        return record.key == self.value


def selected(
    selectors: Collection[Selector], records: Sequence[VersionedRecord]
) -> list[VersionedRecord]:
    """The ``records`` that any of ``selectors`` selects."""
    return [record for record in records if any(each.selects(record) for each in selectors)]


class SelectorIndex(Generic[T]):
    """A map from selectors to their *owners*, which are the waiting readers. One thread at a time
    may change it, and any may search."""

    def __init__(self) -> None:
        self._owners: dict[tuple[bytes, bool, str], dict[T, None]] = {}
        """The owners of each selector. The inner dictionaries are sets that keep their order. A
        search uses plain tuples, which equal a ``Selector`` and are faster to make."""
        self._prefix_lengths: dict[int, int] = {}
        """The number of prefixes of each length. A key needs one lookup for each length."""
        self._header_selectors = 0
        """Their number. Without any, a search need not look at headers."""

    def __len__(self) -> int:
        return len(self._owners)

    def __contains__(self, selector: Selector) -> bool:
        return selector in self._owners

    def __iter__(self) -> Iterator[Selector]:
        return map(Selector._make, self._owners)

    def add(self, selector: Selector, owner: T) -> None:
        if selector not in self._owners:
            self._count(selector, 1)
        self._owners.setdefault(selector, {})[owner] = None

    def discard(self, selector: Selector, owner: T) -> None:
        owners = self._owners.get(selector)
        if owners is not None:
            owners.pop(owner, None)
            if not owners:
                del self._owners[selector]
                self._count(selector, -1)

    def _count(self, selector: Selector, change: int) -> None:
        """Count a selector that is added (``change`` is 1) or removed (-1)."""
        if selector.header:
            self._header_selectors += change
        elif selector.is_prefix:
            length = len(selector.value)
            count = self._prefix_lengths.get(length, 0) + change
            if count:
                self._prefix_lengths[length] = count
            else:
                del self._prefix_lengths[length]

    def owners_of(
        self, key: bytes | None, headers: Iterable[tuple[str, bytes]] = ()
    ) -> dict[T, None]:
        """The owners of the selectors that select a record."""
        owners = self._owners
        selecting: dict[T, None] = {}
        if key is not None:
            selecting.update(owners.get((key, False, ""), ()))
            # A copy, because another thread may change the dictionary.
            for length in [*self._prefix_lengths]:
                if length <= len(key):
                    selecting.update(owners.get((key[:length], True, ""), ()))
        if self._header_selectors:
            for name, value in headers:
                if name:
                    selecting.update(owners.get((value, False, name), ()))
        return selecting

    def owners_in(self, batch: Batch) -> dict[T, None]:
        """The owners of the selectors that select any record of ``batch``."""
        selecting: dict[T, None] = {}
        if batch.header.kind is Kind.RECORDS:
            body = parse_body(decompress(batch.body, batch.header.codec))
            for _, owners in self._selections(body):
                selecting |= owners
        return selecting

    def batches_in(self, page: "Page", start: int) -> tuple[list[int], int]:
        """Search as many batches from offset ``start`` on as can be decoded together. Return the
        numbers of those with a selected record, and the offset after all of them."""
        joined = page.joined(start)
        body = parse_plain(joined.body, len(joined.offsets))
        numbers = {page.number_at(joined.offsets[at]) for at, _ in self._selections(body)}
        return sorted(numbers), joined.end

    def _selections(self, body: "RecordBatch") -> Iterator[tuple[int, dict[T, None]]]:
        """The number and the owners of each selected record."""
        has_only_keys = not (self._prefix_lengths or self._header_selectors)
        for number, record in enumerate(body.records[:]):
            key = record.key
            # The usual case, which is decided without a call.
            if has_only_keys and (key, False, "") not in self._owners:
                continue
            headers = record.headers[:] if self._header_selectors else ()
            owners = self.owners_of(
                key if key or record.HasField("key") else None,
                [(header.key, header.value) for header in headers],
            )
            if owners:
                yield number, owners
