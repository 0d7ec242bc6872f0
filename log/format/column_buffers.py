"""The fields of many records as flat buffers, from which Arrow's arrays are made.

All numbers in them are 64-bit integers in the byte order of the machine.
"""

from typing import Final, NamedTuple

MISSING: Final = -1
"""The size of a key or a value that a record does not have."""


class Contents(NamedTuple):
    """Byte strings, joined, and the size of each."""

    joined: bytes
    sizes: bytes


class ColumnBuffers(NamedTuple):
    """
    Attributes:
        header_counts: for each record, how many of ``header_names`` and ``header_values`` it has.
        has_times: for each record one byte, which is 1 if its producer gave an event time.
        times_ms: the event times of only those records.
    """

    keys: Contents
    values: Contents
    header_counts: bytes
    header_names: Contents
    header_values: Contents
    has_times: bytes
    times_ms: bytes
