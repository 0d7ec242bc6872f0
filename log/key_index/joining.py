"""Lets independent appends share a batch, which then costs the log and its replicas only once.

An append is *independent* of earlier ones if they have none of its record ids, no key of its
conditions, and no record that may match its query. Then they cannot change its outcome. So one
check of all their conditions says that each of them would succeed.

The writer of a log does this with the appends that are waiting:

1. :func:`joined` makes one append of them.
2. ``KeyedAppends.prepare`` checks the conditions, and assigns the versions.
3. :func:`shares_of` checks that the appends are independent, and gives each its part of the result.

If a check fails, nothing is appended, and the writer separates the appends. Independence
is checked last, because only step 2 parses the records and finds their keys.

A ``Draft`` has the encoded records of an append, which have no offsets yet. The writers are
``embedded/keyed.py`` and, at the leader of a partition, ``partition/keyed_records.py``.
"""

from collections.abc import Iterable, Mapping, Sequence

from quorumlog.log.format.batch import Draft
from quorumlog.log.format.indexed import KeyedRecord, label_of
from quorumlog.log.key_index.query_check import QueryCheck
from quorumlog.log.key_index.recent import PreparedBatch
from quorumlog.log.key_index.selectors import Selector
from quorumlog.types import Expectation, ExpectedVersions

Append = tuple[Draft, ExpectedVersions]


class NotIndependent(Exception):
    """An append may change the outcome of a later one."""


class EarlierRecords:
    """The records of the earlier appends in a batch, as far as a query condition needs them."""

    def __init__(self) -> None:
        self._keys: set[bytes] = set()
        self._deleted_keys: set[bytes] = set()
        self._labels: set[bytes | None] = set()

    def add(self, records: Iterable[KeyedRecord]) -> None:
        for record in records:
            self._keys.add(record.key)
            self._labels.update(record.labels)
            if record.is_tombstone:
                self._deleted_keys.add(record.key)

    def may_fail(self, check: QueryCheck) -> bool:
        items, _, witnesses = check.condition
        if not self._keys:
            return False
        if any(key in witnesses for key in self._deleted_keys):
            return True
        return any(all(map(self._meets, item.conditions())) for item in items)

    def _meets(self, condition: Iterable[Selector]) -> bool:
        return any(
            label_of(header, value) in self._labels if header else value in self._keys
            for value, _, header in condition
        )


def joined(appends: Sequence[Append]) -> Append:
    """One append with the records and conditions of all ``appends``, which are not compressed."""
    conditions: dict[bytes, Expectation] = {}
    count = 0
    for draft, expected in appends:
        conditions.update(expected)
        count += draft.record_count
    # In protobuf, messages that follow each other are one message with all their records.
    return Draft.of(b"".join([draft.body for draft, _ in appends]), count), conditions


def shares_of(
    appends: Sequence[Append],
    prepared: PreparedBatch,
    checks: Mapping[int, QueryCheck] | None = None,
) -> list[tuple[int, tuple[int, ...]]]:
    """For each of ``appends``: the number of records before it in the joined batch, and the
    versions of its records with keys. ``checks`` has their query conditions, by their numbers.

    Raises:
        NotIndependent: the batch must not be appended.
    """
    records = prepared.records
    versions = prepared.versions
    # The number of the first append that has each key, in a record or a condition, and each id.
    by_key: dict[bytes, int] = {}
    by_id: dict[bytes, int] = {}
    earlier = EarlierRecords()
    shares = []
    begin = 0  # counts all records of the batch
    next_keyed = 0  # counts those in `records`, which lacks the records without a key
    for number, (draft, expected) in enumerate(appends):
        for key in expected:
            if by_key.setdefault(key, number) != number:
                raise NotIndependent
        if checks and number in checks and earlier.may_fail(checks[number]):
            raise NotIndependent
        first_keyed = next_keyed
        end = begin + draft.record_count
        # `delta` is the number of records before this one in the joined batch.
        while next_keyed < len(records) and records[next_keyed].delta < end:
            _, key, _, record_id, _ = records[next_keyed]
            by_key.setdefault(key, number)
            if record_id and by_id.setdefault(record_id, number) != number:
                raise NotIndependent
            next_keyed += 1
        if checks:
            earlier.add(records[first_keyed:next_keyed])
        shares.append((begin, versions[first_keyed:next_keyed]))
        begin = end
    return shares
