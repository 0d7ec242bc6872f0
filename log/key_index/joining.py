"""Lets independent appends share a batch, which then costs the log and its replicas only once.

If no two appends have a key or a record id in common, none can change the outcome of another. So
one check of all their conditions says that each of them would succeed.
"""

from collections.abc import Sequence
from typing import Final

from quorumlog.log.format.batch import Draft
from quorumlog.log.key_index.appends import PreparedBatch
from quorumlog.types import Expectation, ExpectedVersions

MAX_JOINED_BYTES: Final = 256 * 1024
"""Larger appends are not joined, because a read of one record checks its whole batch."""


class NotIndependent(Exception):
    """Two appends have a key or a record id in common."""


def joined(appends: Sequence[tuple[Draft, ExpectedVersions]]) -> tuple[Draft, ExpectedVersions]:
    """One append with the records and conditions of all ``appends``, which are not compressed."""
    conditions: dict[bytes, Expectation] = {}
    count = 0
    for draft, expected in appends:
        conditions.update(expected)
        count += draft.record_count
    return Draft.of(b"".join([draft.body for draft, _ in appends]), count), conditions


def shares_of(
    appends: Sequence[tuple[Draft, ExpectedVersions]], prepared: PreparedBatch
) -> list[tuple[int, tuple[int, ...]]]:
    """Where each of ``appends`` begins in their joined batch, and the versions of its records.
    Raises NotIndependent: then the batch must not be appended."""
    _, records, versions = prepared
    by_key: dict[bytes, int] = {}
    by_id: dict[bytes, int] = {}
    shares = []
    begin = at = 0
    for number, (draft, expected) in enumerate(appends):
        for key in expected:
            if by_key.setdefault(key, number) != number:
                raise NotIndependent
        first, end = at, begin + draft.record_count
        while at < len(records) and records[at].delta < end:
            _, key, _, record_id = records[at]
            if by_key.setdefault(key, number) != number:
                raise NotIndependent
            if record_id and by_id.setdefault(record_id, number) != number:
                raise NotIndependent
            at += 1
        shares.append((begin, versions[first:at]))
        begin = end
    return shares
