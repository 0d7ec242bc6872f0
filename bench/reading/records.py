"""The records that all readers get, and the check that a reader has got each of them."""

from collections.abc import Iterable, Sequence
from random import Random
from typing import Final

RECORD_BYTES: Final = 200
LARGE_BATCH: Final = 1000
BATCH_SIZES: Final = (1, LARGE_BATCH)
"""Each topic exists once for each of these numbers of records in a batch."""

_VALUE: Final = b'{"number":"%08d","text":"%s"}'


class WrongRecords(Exception):
    """A topic or a reader does not have the records that the benchmark has written."""


def make_values(count: int) -> list[bytes]:
    """Different JSON objects of ``RECORD_BYTES``, in ascending order."""
    rng, length = Random(0), RECORD_BYTES - len(_VALUE % (0, b""))
    return [_VALUE % (n, rng.randbytes(length).hex()[:length].encode()) for n in range(count)]


def check_values(found: Iterable[bytes], expected: Sequence[bytes]) -> None:
    """Raise WrongRecords unless each expected value was found once. Partitions come in any order.

    A reader only collects the values while its clock runs.
    """
    ordered = sorted(found)
    if ordered != expected:
        missing = len(set(expected).difference(ordered))
        raise WrongRecords(
            f"read {len(ordered):,} records instead of {len(expected):,}; {missing:,} are missing"
        )


def check_batches(topic: str, record_counts: Sequence[int], count: int, batch: int) -> None:
    """Raise WrongRecords unless the stored batches have ``count`` records, and one each if
    ``batch`` is 1."""
    if sum(record_counts) != count or (batch == 1) != (len(record_counts) == count):
        raise WrongRecords(
            f"{topic} has {sum(record_counts):,} records in {len(record_counts):,} batches, "
            f"instead of {count:,} in batches of up to {batch:,}"
        )
