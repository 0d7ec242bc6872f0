"""Finds where the records of plain bodies begin and end, for ``record_arrays.py``.

A *plain body* is the content of a batch after decompression, an encoded protobuf ``RecordBatch``.
In it, each record follows the tag 0x0A and its length. This body has two records:

    position   0    1    2    3    4    5    6    7    8    9    10
    byte       0A   04   12   02   0A   00   0A   03   12   01   61
               tag  len  '--- record 0 ---'  tag  len  '- record 1 -'

Each record says where the next one begins, but numpy cannot run such a loop. So this guesses, and
then checks the guess:

1. Each byte 0x0A is a *candidate* for a tag: here 0, 4 and 6. The one at 4 is part of a value.
2. Each candidate is read as a record, and *points to* the position after that: 0 to 6, 4 to 6, and
   6 to 11.
3. A candidate that no other one points to is dropped, except the one at 0. Here that drops 4. This
   is repeated, because a dropped candidate may have pointed to another false one.
4. The result counts only if it is one chain from position 0 through the end of each body, with the
   expected number of records. Reading one record after another would find the same chain.

Otherwise protobuf splits the bodies. That is slower, because it creates an object for each record.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np
from google.protobuf.message import DecodeError
from numpy.typing import NDArray

from quorumlog.errors import InvalidBatch
from quorumlog.log._pb.columns_pb2 import EncodedBatch
from quorumlog.log.format.messages import RECORD_TAG
from quorumlog.types import Buffer

Numbers = NDArray[np.int64]
Bytes = NDArray[np.uint8]

_MAX_LENGTH_BYTES: Final = 4
"""Of the varint with the length of a record. This is enough for records below 256 MiB."""
_MAX_ROUNDS: Final = 8
"""How often step 3 runs. Values that contain encoded records can need any number of rounds."""


class Messages(NamedTuple):
    """Encoded messages of protobuf in one buffer: message ``i`` is ``data[starts[i]:ends[i]]``."""

    data: Bytes
    starts: Numbers
    ends: Numbers

    @classmethod
    def of(cls, messages: Sequence[Buffer]) -> "Messages":
        """Copy ``messages`` into one buffer."""
        sizes = np.fromiter(map(len, messages), np.int64, len(messages))
        ends = sizes.cumsum()
        return cls(np.frombuffer(b"".join(messages), np.uint8), ends - sizes, ends)


def find_records(bodies: Sequence[Buffer], counts: Sequence[int]) -> Messages:
    """Return the records of all bodies, without their tags and lengths.

    Args:
        counts: the number of records in each body, at least 1.

    Raises:
        InvalidBatch: a body is damaged, or has another number of records.
    """
    joined = Messages.of(bodies)
    chain = _find_chain(joined.data, sum(counts))
    if chain is not None:
        last_of_each_body = np.cumsum(counts) - 1
        if np.array_equal(chain.ends[last_of_each_body], joined.ends):
            return chain
    records: list[bytes] = []
    for body, count in zip(bodies, counts, strict=True):
        records += _split_with_protobuf(bytes(body), count)
    return Messages.of(records)


def read_varints(data: Bytes, positions: Numbers, max_bytes: int) -> tuple[Numbers, Numbers]:
    """Return the varints at ``positions``, and the position after each.

    Each byte of a varint has seven bits of the number, the lowest first. The highest bit of the
    byte says that another byte follows: ``AC 02`` is 0x2C + (0x02 << 7) = 300.

    A varint that is cut off, or longer than ``max_bytes``, raises no error, because the caller may
    only be guessing. The position after it is then greater than ``len(data)``.
    """
    byte = data.take(positions, mode="clip")  # beyond the end, "clip" repeats the last byte
    numbers = (byte & 0x7F).astype(np.int64)
    after = positions + 1
    unfinished = np.flatnonzero(byte > 0x7F)
    for byte_number in range(1, max_bytes):
        if not len(unfinished):
            break
        # Often all varints continue, such as timestamps, which have about the same length. A slice
        # is then faster than a list of all indexes.
        selected = slice(None) if len(unfinished) == len(positions) else unfinished
        byte = data.take(after[selected], mode="clip")
        numbers[selected] |= (byte & 0x7F).astype(np.int64) << (7 * byte_number)
        after[selected] += 1
        unfinished = unfinished[byte > 0x7F]
    after[unfinished] = len(data) + 1
    return numbers, after


def _find_chain(data: Bytes, count: int) -> Messages | None:
    """Return ``count`` records that follow each other from position 0. None: the guess failed."""
    is_candidate = data == RECORD_TAG
    # Each candidate takes several numbers of 8 bytes, and a value can consist of 0x0A (line feeds).
    # So this limit keeps the memory in proportion to the data. Above it, protobuf does the work.
    max_candidates = 4 * count + len(data) // 16
    if not 0 < count <= np.count_nonzero(is_candidate) <= max_candidates:
        return None
    candidates = np.flatnonzero(is_candidate)
    lengths, starts = read_varints(data, candidates + 1, _MAX_LENGTH_BYTES)
    ends = starts + lengths

    # For each position, the last round in which a candidate has pointed to it. This reuses the
    # memory of `is_candidate`, which contains 0 and 1, so the first round has the number 2.
    pointed_to_in = is_candidate.view(np.uint8)
    for this_round in range(2, 2 + _MAX_ROUNDS):
        if len(candidates) <= count:
            break
        pointed_to_in[0] = this_round
        pointed_to_in[ends[ends < len(data)]] = this_round
        kept = np.flatnonzero(pointed_to_in[candidates] == this_round)
        candidates, starts, ends = candidates[kept], starts[kept], ends[kept]

    if len(candidates) != count or candidates[0] != 0:
        return None
    if not np.array_equal(ends[:-1], candidates[1:]):
        return None
    return Messages(data, starts, ends)


def _split_with_protobuf(body: bytes, count: int) -> Sequence[bytes]:
    """Return the records of one body, still encoded. Raises InvalidBatch."""
    try:
        records = EncodedBatch.FromString(body).records
    except DecodeError as error:
        raise InvalidBatch(f"the body is not an encoded RecordBatch: {error}") from error
    if len(records) != count:
        raise InvalidBatch(
            f"the batch header says {count} records, but the body has {len(records)}"
        )
    return records[:]
