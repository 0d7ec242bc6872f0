"""Finds the readers that wait for a record, at a cost that does not depend on their number.

Thousands of subscriptions may wait at the end of one log, each for other records. A *selector* says
which ones: those of a key, of a prefix of keys, or with a value in a header. Waking all readers at
each append, or testing each selector, would make appends slow.

So the selectors are the keys of a dictionary. For each new record, :class:`SelectorIndex` forms the
few selectors that could select it, and looks them up. With prefixes of the lengths 2 and 5 in use,
the key ``order-7`` takes three lookups: the key itself, and the prefixes ``or`` and ``order``.

A selector can also need several tags, and nobody knows which of them will be rare. These selectors
are in a tree with a tag on each edge, and a record follows only the edges of its own tags.

The index only names the readers, and its caller wakes them. Nodes use it for subscriptions and for
the watches of tables, embedded logs for their watches, and clients to pass on the records that a
node has sent.
"""

from collections.abc import Collection, Iterator, Sequence
from typing import TYPE_CHECKING, Final, Generic, NamedTuple, TypeVar

from quorumlog.log.format.batch import Batch, Kind
from quorumlog.log.format.compression import decompress
from quorumlog.log.format.indexed import TYPE, tags_of
from quorumlog.log.format.messages import parse_body, parse_plain
from quorumlog.types import VersionedRecord

if TYPE_CHECKING:
    from quorumlog.log._pb.record_pb2 import RecordBatch
    from quorumlog.log.format.page import Page

T = TypeVar("T")

_MAX_DEPTH: Final = 4
"""Of the tree of tags. Further tags of a selector are compared at its node."""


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


class TagSelector(NamedTuple):
    """The records with all of ``tags``, and with one of ``types`` if there are any."""

    tags: frozenset[bytes]
    types: frozenset[bytes] = frozenset()


AnySelector = Selector | TagSelector


def selected(
    selectors: Collection[AnySelector], records: Sequence[VersionedRecord]
) -> list[VersionedRecord]:
    """The ``records`` that any of ``selectors`` selects."""
    plain = [each for each in selectors if isinstance(each, Selector)]
    if len(plain) == len(selectors):
        return [record for record in records if any(each.selects(record) for each in plain)]
    index: SelectorIndex[None] = SelectorIndex()
    for selector in selectors:
        index.add(selector, None)
    return [record for record in records if index.owners_of(record.key, record.headers.items())]


class _TagNode:
    """A node in the tree of tags. Its selectors begin with the tags on the path to it."""

    __slots__ = ("children", "selectors")

    def __init__(self) -> None:
        self.children: dict[bytes, _TagNode] = {}
        self.selectors: set[TagSelector] = set()

    def add(self, selector: TagSelector) -> None:
        node = self
        for tag in _path_of(selector):
            node = node.children.setdefault(tag, _TagNode())
        node.selectors.add(selector)

    def remove(self, selector: TagSelector, path: Sequence[bytes]) -> None:
        if not path:
            self.selectors.remove(selector)
            return
        child = self.children[path[0]]
        child.remove(selector, path[1:])
        if not (child.children or child.selectors):
            del self.children[path[0]]

    def selecting(self, tags: Collection[bytes], name: bytes | None) -> Iterator[TagSelector]:
        """The selectors that select a record with these tags and the type ``name``."""
        # Copies, because another thread may change the tree.
        for selector in [*self.selectors]:
            if (not selector.types or name in selector.types) and selector.tags.issubset(tags):
                yield selector
        for tag in [*min(tags, self.children, key=len)]:
            child = self.children.get(tag)
            if child is not None and tag in tags:
                yield from child.selecting(tags, name)


def _path_of(selector: TagSelector) -> list[bytes]:
    return sorted(selector.tags)[:_MAX_DEPTH]


class SelectorIndex(Generic[T]):
    """A map from selectors to their *owners*, which are the waiting readers. One thread at a time
    may change it, and any may search."""

    def __init__(self) -> None:
        self._owners: dict[tuple[bytes, bool, str] | TagSelector, dict[T, None]] = {}
        """The owners of each selector. The inner dictionaries are sets that keep their order. A
        search uses plain tuples, which equal a ``Selector`` and are faster to make."""
        self._prefix_lengths: dict[int, int] = {}
        """The number of prefixes of each length. A key needs one lookup for each length."""
        self._header_selectors = 0
        """Their number. Without any, a search need not look at headers."""
        self._tags = _TagNode()

    def __len__(self) -> int:
        return len(self._owners)

    def __contains__(self, selector: AnySelector) -> bool:
        return selector in self._owners

    def __iter__(self) -> Iterator[AnySelector]:
        return (each if isinstance(each, TagSelector) else Selector(*each) for each in self._owners)

    def add(self, selector: AnySelector, owner: T) -> None:
        if selector not in self._owners:
            self._count(selector, 1)
        self._owners.setdefault(selector, {})[owner] = None

    def discard(self, selector: AnySelector, owner: T) -> None:
        owners = self._owners.get(selector)
        if owners is not None:
            owners.pop(owner, None)
            if not owners:
                del self._owners[selector]
                self._count(selector, -1)

    def _count(self, selector: AnySelector, change: int) -> None:
        """Count a selector that is added (``change`` is 1) or removed (-1)."""
        if isinstance(selector, TagSelector):
            self._header_selectors += change
            if change > 0:
                self._tags.add(selector)
            else:
                self._tags.remove(selector, _path_of(selector))
        elif selector.header:
            self._header_selectors += change
        elif selector.is_prefix:
            length = len(selector.value)
            count = self._prefix_lengths.get(length, 0) + change
            if count:
                self._prefix_lengths[length] = count
            else:
                del self._prefix_lengths[length]

    def owners_of(
        self, key: bytes | None, headers: Collection[tuple[str, bytes]] = ()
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
            if self._tags.children:
                by_name = dict(headers)
                tags = frozenset(tags_of(key, by_name))
                for selector in self._tags.selecting(tags, by_name.get(TYPE)):
                    selecting.update(owners.get(selector, ()))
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
