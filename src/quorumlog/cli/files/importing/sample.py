"""Recognizes a copy of a file in which some rows were corrected, added or removed.

The sample of a file is the smallest hashes of its records (MinHash). A record that two files share
has the same hash in both. So their samples overlap about as much as the files do, whatever the size
of the files and the order of their rows. Only a file that is far larger than the other has too few
hashes in the range of its sample. So all records of a new file are also looked up in the samples of
the earlier ones.
"""

from collections.abc import Iterable, Sequence, Set
from hashlib import blake2b
from typing import Final

from quorumlog.types import RecordData

SAMPLE_SIZE: Final = 24
_HASH_BYTES: Final = 8

Sample = Sequence[bytes]
"""Distinct hashes, in increasing order."""


def extended(sample: Sample, hashes: Iterable[bytes]) -> Sample:
    """Return the sample of a file that has the records with these ``hashes`` too."""
    if len(sample) == SAMPLE_SIZE:
        largest = sample[-1]
        return sorted({*sample, *(each for each in hashes if each < largest)})[:SAMPLE_SIZE]
    return sorted({*sample, *hashes})[:SAMPLE_SIZE]


def hash_of(record: RecordData) -> bytes:
    # Without quotes, because one corrected cell can turn a whole column from text into numbers.
    value = (record.value or b"").translate(None, b'"')
    return blake2b(
        b"%a %a %b" % (record.timestamp, record.key, value), digest_size=_HASH_BYTES
    ).digest()


def is_contained(sample: Sample, hashes: Set[bytes]) -> bool:
    """Whether at least about half of the records of a file are among those with ``hashes``."""
    return bool(sample) and 2 * len(hashes & set(sample)) >= len(sample)


def overlap(one: Sample, other: Sample) -> bool:
    """Whether at least about half of the records of the smaller file are in the larger one."""
    shared = set(one) & set(other)
    if not shared:
        return False
    # A full sample says nothing about the hashes above its last one.
    limits = [sample[-1] for sample in (one, other) if len(sample) == SAMPLE_SIZE]
    comparable = [
        [each for each in sample if not limits or each <= min(limits)] for sample in (one, other)
    ]
    return 2 * len(shared) >= min(map(len, comparable))
