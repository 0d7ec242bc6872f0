"""Decodes plain bodies into Arrow arrays.

``loops.scanning.columns`` copies each field of the records into a flat buffer. This module adds
what Arrow needs to use those buffers: the bounds of the items, and a bit for each that is not null.

Positions in Arrow's arrays have 32 bits, so the records of one call must have less than 2 GiB.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from quorumlog.log.format.column_buffers import MISSING, ColumnBuffers, Contents
from quorumlog.log.format.loops import scanning
from quorumlog.types import Buffer

Numbers = NDArray[np.int64]

HEADERS: Final = pa.map_(pa.string(), pa.binary())


class RecordArrays(NamedTuple):
    """The columns of decoded records, with one row for each record."""

    event_times_ms: Numbers
    keys: pa.Array
    headers: pa.Array
    values: pa.Array


def decode_bodies(
    bodies: Sequence[Buffer], counts: Sequence[int], append_times_ms: Numbers
) -> RecordArrays:
    """Decode all records. One without an event time gets its item of ``append_times_ms``.

    Args:
        counts: the number of records in each body.

    Raises:
        InvalidBatch: a body is damaged, or has another number of records.
    """
    buffers = scanning.columns(bodies, counts)
    event_times_ms = append_times_ms.copy()
    event_times_ms[np.frombuffer(buffers.has_times, np.bool_)] = _numbers(buffers.times_ms)
    return RecordArrays(
        event_times_ms=event_times_ms,
        keys=_strings(buffers.keys, pa.binary()),
        headers=_headers(buffers),
        values=_strings(buffers.values, pa.binary()),
    )


def array_of(numbers: NDArray[np.generic], kind: pa.DataType) -> pa.Array:
    """Return an array that shares the memory of ``numbers``. ``pyarrow.array`` would import
    pandas."""
    return pa.Array.from_buffers(kind, len(numbers), [None, pa.py_buffer(numbers)])


def _numbers(buffer: bytes) -> Numbers:
    return np.frombuffer(buffer, np.int64)


def _bounds(sizes: Numbers) -> pa.Buffer:
    """Item ``i`` of an array reaches from bound ``i`` to the next one."""
    bounds = np.zeros(len(sizes) + 1, np.int32)
    bounds[1:] = sizes.cumsum()
    return pa.py_buffer(bounds)


def _strings(contents: Contents, kind: pa.DataType) -> pa.Array:
    sizes = _numbers(contents.sizes)
    is_present = sizes != MISSING
    validity = None
    if not is_present.all():
        validity = pa.py_buffer(np.packbits(is_present, bitorder="little"))
        sizes = np.where(is_present, sizes, 0)
    buffers = [validity, _bounds(sizes), pa.py_buffer(contents.joined)]
    return pa.Array.from_buffers(kind, len(sizes), buffers)


def _headers(buffers: ColumnBuffers) -> pa.Array:
    """A map for each record. None has a name twice, which DuckDB would refuse."""
    entries = pa.StructArray.from_arrays(
        [_strings(buffers.header_names, pa.string()), _strings(buffers.header_values, pa.binary())],
        fields=[HEADERS.key_field, HEADERS.item_field],
    )
    counts = _numbers(buffers.header_counts)
    return pa.Array.from_buffers(HEADERS, len(counts), [None, _bounds(counts)], children=[entries])
