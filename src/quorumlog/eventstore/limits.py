"""The limits of an event store, and the checks of the names that programs pass."""

from typing import Final
from uuid import UUID

from quorumlog.errors import InvalidArgument

MAX_STREAM_BYTES: Final = 1024
MAX_TYPE_BYTES: Final = 256
MAX_SUBJECT_BYTES: Final = 1024
MAX_TAG_BYTES: Final = 1024
MAX_TAGS: Final = 1000
"""Of one event."""
MAX_ID_BYTES: Final = 256
"""The most bytes of a correlation id or causation id."""
MAX_METADATA_BYTES: Final = 64 * 1024
"""The most bytes of all metadata of one event."""
PAGE_EVENTS: Final = 32
"""The most events that a read of a stream decrypts together. This saves queries for keys."""


def encoded_text(what: str, text: object) -> bytes:
    """``text`` in UTF-8. ``what`` is its meaning, for the error.

    Raises:
        InvalidArgument: it is not a str, or contains half of a surrogate pair.
    """
    if not isinstance(text, str):
        raise InvalidArgument(f"{what} must be a str, not {type(text).__name__}")
    try:
        return text.encode()
    except UnicodeEncodeError as error:
        raise InvalidArgument(f"{what} is not valid Unicode: {error.reason}") from None


def encoded_name(what: str, name: object, limit_bytes: int) -> bytes:
    """As :func:`encoded_text`, for a name of 1 to ``limit_bytes`` bytes."""
    encoded = name.encode() if type(name) is str and name.isascii() else encoded_text(what, name)
    if not 0 < len(encoded) <= limit_bytes:
        raise InvalidArgument(
            f"{what} must have 1 to {limit_bytes} bytes in UTF-8, not {len(encoded)}"
        )
    return encoded


def encoded_id(what: str, text: object) -> bytes:
    """As :func:`encoded_name`, for a correlation id or causation id. A UUID counts as its text."""
    if not isinstance(text, str | UUID):
        raise InvalidArgument(f"{what} must be a str or a UUID, not {type(text).__name__}")
    return encoded_name(what, str(text) if isinstance(text, UUID) else text, MAX_ID_BYTES)
