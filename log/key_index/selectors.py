"""Finds the readers that wait for a record, at a cost that does not depend on their number."""

from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Generic, NamedTuple, TypeVar

from quorumlog.log.format.batch import Batch, Kind
from quorumlog.log.format.compression import decompress
from quorumlog.log.format.records import parse_body
from quorumlog.types import VersionedRecord

T = TypeVar("T")


class Selector(NamedTuple):
    """Selects the records whose key is ``value``, or begins with it. With ``header``, it selects
    those in which that header is ``value``."""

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
    """Selectors and their owners. One thread at a time may change it, and any may search."""

    def __init__(self) -> None:
        self._owners: dict[tuple[bytes, bool, str], dict[T, None]] = {}
        self._prefix_lengths: dict[int, int] = {}
        """The number of prefixes of each length. A key needs one lookup for each length."""
        self._header_selectors = 0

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
        if selector.header:
            self._header_selectors += change
        elif selector.is_prefix:
            length = len(selector.value)
            if count := self._prefix_lengths.get(length, 0) + change:
                self._prefix_lengths[length] = count
            else:
                del self._prefix_lengths[length]

    def owners_of(
        self, key: bytes | None, headers: Iterable[tuple[str, bytes]] = ()
    ) -> dict[T, None]:
        """The owners of the selectors that select a record."""
        owners, found = self._owners, dict[T, None]()
        if key is not None:
            found.update(owners.get((key, False, ""), ()))
            for length in [*self._prefix_lengths]:
                if length <= len(key):
                    found.update(owners.get((key[:length], True, ""), ()))
        if self._header_selectors:
            for name, value in headers:
                if name:
                    found.update(owners.get((value, False, name), ()))
        return found

    def owners_in(self, batch: Batch) -> dict[T, None]:
        """The owners of the selectors that select any record of ``batch``."""
        found: dict[T, None] = {}
        if batch.header.kind is not Kind.RECORDS:
            return found
        owners, has_only_keys = self._owners, not (self._prefix_lengths or self._header_selectors)
        for record in parse_body(decompress(batch.body, batch.header.codec)).records[:]:
            key = record.key
            if has_only_keys and (key, False, "") not in owners:
                continue
            headers = record.headers[:] if self._header_selectors else ()
            found |= self.owners_of(
                key if record.HasField("key") else None, [(one.key, one.value) for one in headers]
            )
        return found
