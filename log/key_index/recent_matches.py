"""Finds the records that may match a query among those that the index lacks (``recent.py``)."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from functools import partial
from itertools import islice
from typing import Any

from quorumlog.log.format.indexed import TAGS, Entry, label_of
from quorumlog.log.key_index.queries import Items
from quorumlog.log.key_index.selectors import Selector
from quorumlog.types import Offset


def matching(
    items: Items,
    labels: dict[bytes, list[Offset]],
    entries: dict[bytes, list[Entry]],
    offsets: range,
    limit: int,
    *,
    reverse: bool,
) -> set[int]:
    """The recent records with the labels and the key of an item: at least the first ``limit`` in
    ``offsets``, or the last ones."""

    found: set[int] = set()
    for item in items:
        # Nearly always, one of the tags has no recent record.
        if not all(label_of(TAGS, tag) in labels for tag in item.tags):
            continue
        conditions = [
            [_offsets_of(selector, labels, entries) for selector in condition]
            for condition in item.conditions()
        ]
        if not conditions:
            found.update(offsets[-limit:] if reverse else offsets[:limit])
            continue
        rarest, *others = sorted(conditions, key=lambda lists: sum(map(len, lists)))
        for each in rarest:
            places = range(bisect_left(each, offsets.start), bisect_left(each, offsets.stop))
            candidates = (each[place] for place in (places[::-1] if reverse else places))
            found.update(islice(filter(partial(_meets_all, others), candidates), limit))
    return found


def _offsets_of(
    selector: Selector, labels: dict[bytes, list[Offset]], entries: dict[bytes, list[Entry]]
) -> Sequence[int]:
    if selector.header:
        return labels.get(label_of(selector.header, selector.value) or b"", ())
    return _Offsets(entries.get(selector.value, ()))


def _meets_all(conditions: Iterable[Iterable[Sequence[int]]], offset: int) -> bool:
    return all(
        any(bisect_left(each, offset) < bisect_right(each, offset) for each in lists)
        for lists in conditions
    )


class _Offsets(Sequence[int]):
    """The offsets of some entries, without a copy."""

    def __init__(self, entries: Sequence[Entry]) -> None:
        self._entries = entries

    def __len__(self) -> int:
        return len(self._entries)

    def __getitem__(self, at: Any) -> Any:
        return self._entries[at].offset
