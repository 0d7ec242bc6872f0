"""Encodes the records of an append as the draft of a batch."""

from collections.abc import Iterable
from itertools import islice

from fastcrc.crc32 import iscsi as crc32c

from quorumlog.errors import InvalidArgument
from quorumlog.log.format.batch import MAX_RECORDS_PER_BATCH, Draft
from quorumlog.log.format.compression import CODECS, DEFAULT_LEVEL, require_codec, shrink
from quorumlog.log.format.records import encode_body
from quorumlog.types import MAX_BATCH_BYTES, RecordLike

_CHUNK = 64
"""Records are taken from the iterable of the program in groups of this size, so that an endless
iterable cannot fill the memory."""


class Drafter:
    """Makes drafts of batches, compressed if ``compression`` is set. Any thread may use it."""

    def __init__(self, compression: str | None, level: int = DEFAULT_LEVEL) -> None:
        """``compression`` is one of ``CODECS`` or None. Raises CodecUnavailable."""
        self.level = None if compression is None else level
        """None: the batches are not compressed."""
        if compression is not None:
            require_codec(CODECS[compression])

    @property
    def is_compressed(self) -> bool:
        return self.level is not None

    def of_values(self, values: Iterable[RecordLike]) -> Draft:
        """A batch of ``values``.

        Raises:
            RecordTooLarge: a record is over the limit.
            InvalidArgument: a value has a wrong type, or there are no values, too many, or more
                than 4 MiB.
        """
        if type(values) is list and len(values) == 1:  # the limit of a record is the lower one
            return self.draft(encode_body(values), 1)
        return self.draft(*self.joined(values))

    def joined(self, values: Iterable[RecordLike]) -> tuple[bytes, int]:
        """The body of a batch and its number of records, for ``draft``. Errors as ``of_values``.

        Takes hardly more of ``values`` than fits in a batch.
        """
        try:
            rest = iter(values)
        except TypeError as error:
            raise InvalidArgument(f"records must be iterable: {error}") from None
        bodies: list[bytes] = []
        count = size_bytes = 0
        while size_bytes <= MAX_BATCH_BYTES and count <= MAX_RECORDS_PER_BATCH:
            chunk = list(islice(rest, _CHUNK))
            count += len(chunk)
            bodies.append(encode_body(chunk))
            size_bytes += len(bodies[-1])
            if len(chunk) < _CHUNK:
                break
        if not 0 < count <= MAX_RECORDS_PER_BATCH:
            raise InvalidArgument(
                f"a batch must have 1 to {MAX_RECORDS_PER_BATCH} records, not {count}: split it"
                if count
                else "a batch must have at least one record"
            )
        if size_bytes > MAX_BATCH_BYTES:
            raise InvalidArgument(
                f"the batch has {size_bytes} bytes and the limit is {MAX_BATCH_BYTES}: split it"
            )
        body = bodies[0] if len(bodies) == 1 else b"".join(bodies)
        return body, count

    def draft(self, body: bytes, count: int) -> Draft:
        """The draft of a batch with this body, compressed if ``compression`` is set.

        Compressing 4 MiB takes 10 to 20 ms at level 3, and seconds at level 22.
        """
        if self.level is None:
            return Draft(body, crc32c(body), count)
        body, codec = shrink(body, self.level)
        return Draft(body, crc32c(body), count, codec=codec)
