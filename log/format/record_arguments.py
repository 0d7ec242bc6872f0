"""The forms in which programs pass records and values, and the errors for all others."""

from quorumlog.errors import InvalidArgument
from quorumlog.scalars import as_bytes
from quorumlog.types import Buffer, RecordData, RecordLike


def record_data(record: RecordLike) -> RecordData:
    """Convert a :data:`RecordLike` to RecordData. Raises InvalidArgument for other types."""
    if isinstance(record, RecordData):
        return record
    if isinstance(record, bytes | bytearray | memoryview):
        return RecordData(bytes(record))
    if isinstance(record, tuple) and len(record) == 2:
        key, value = record
        return RecordData(
            _bytes_or_none(value),
            key if key is None or type(key) is bytes else as_bytes("a key", key),
        )
    raise InvalidArgument(
        f"a record must be bytes, a tuple (key, value) or a RecordData, not {type(record).__name__}"
        + _remedy(record)
    )


def value_as_bytes(content: object) -> bytes:
    """Convert a bytes-like object to bytes. Raises InvalidArgument for all other types.

    Other objects with a buffer are refused, because their length may count items instead of bytes,
    as that of an ``array`` of numbers. Then the batch could not be decoded.
    """
    if isinstance(content, bytes | bytearray | memoryview):
        return bytes(content)
    raise InvalidArgument(
        f"a value must be bytes or None, not {type(content).__name__}{_remedy(content)}"
    )


def _bytes_or_none(content: Buffer | None) -> bytes | None:
    # Other types are refused later, when the record is encoded.
    return bytes(content) if isinstance(content, bytearray | memoryview) else content


def _remedy(value: object) -> str:
    """The end of the error for a value that is not bytes."""
    if isinstance(value, str):
        return ". Pass `value.encode()`, or use `codec=quorumlog.Codec(str.encode, bytes.decode)`"
    return ". Encode it, or create the producer or log with `codec=quorumlog.JSON`"
