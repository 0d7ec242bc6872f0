"""Converts the arguments of programs to messages, and messages to values.

The checks raise InvalidArgument. They name types instead of values, which may be secret.
"""

import math
from typing import Generic, NamedTuple, Protocol

from quorumlog._base.runtime import checks
from quorumlog._base.signal_handlers import reraise_interruption
from quorumlog.codec import Codec, encoded
from quorumlog.coordination.models import Change, Entry, V
from quorumlog.errors import InvalidArgument, UndecodableValue
from quorumlog.protocol import table_limits as limits
from quorumlog.protocol._pb import table_pb2 as pb


class HasId(Protocol):
    """A lease, a held lock or a leadership."""

    @property
    def id(self) -> int: ...


def checked_key(key: object, name: str = "a key") -> str:
    checked = checks.text(name, key)
    limits.check_key(checked, name)
    return checked


def ttl_ms(ttl_s: object, lowest_ms: int = 1) -> int:
    """Check a time to live in seconds, and return it in milliseconds, rounded up."""
    found_ms = checks.seconds("ttl_s", ttl_s) * 1000
    if not lowest_ms <= found_ms <= limits.MAX_TTL_MS:
        raise InvalidArgument(f"ttl_s must be {lowest_ms / 1000:g} s to ten years, not {ttl_s}")
    return math.ceil(found_ms)


def lease_id(lease: HasId | int, table: str) -> int:
    """The id of a lease or held lock, which must belong to ``table``. An int is the id itself."""
    port = getattr(lease, "_port", None)
    if port is not None and port.name != table:
        raise InvalidArgument(
            f"the lease or lock belongs to table {port.name!r}, not to {table!r}: create it with "
            "`lease` or `lock` of this table, or pass its token as fencing_token"
        )
    return checks.number("a lease", getattr(lease, "id", lease))


def raw(name: str, value: object) -> bytes:
    """``value`` as bytes. ``name`` describes it in the error."""
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    raise InvalidArgument(
        f"{name} must be bytes, not {type(value).__name__}: encode it, or use a codec such as "
        "quorumlog.JSON"
    )


class _Undecodable(NamedTuple):
    """A row in the form of a record, which is what ``UndecodableValue`` describes."""

    topic: str
    partition: int
    offset: int
    value: bytes | None


class Values(Generic[V]):
    """The encoder and decoder of one table's values: plain bytes, or those of a codec."""

    def __init__(self, table: str, codec: Codec[V] | None) -> None:
        if codec is not None:
            checks.codec("codec", codec)
        self._table = table
        self._codec = codec

    def encode(self, value: V) -> bytes:
        if value is None:
            raise InvalidArgument("a value must not be None: use `delete` to remove a key")
        return raw("a value", value if self._codec is None else encoded(self._codec, value))

    def decode(self, data: bytes, revision: int) -> V:
        """Raises UndecodableValue."""
        if self._codec is None:
            return data  # type: ignore[return-value]  # without a codec, V is bytes
        try:
            return self._codec.decode(data)
        except Exception as error:
            reraise_interruption(error)
            record = _Undecodable(self._table, 0, revision - 1, data)
            raise UndecodableValue(record, type(error).__name__) from error

    def entry(self, message: pb.Entry) -> Entry[V]:
        return Entry(
            message.key,
            self.decode(message.value, message.revision),
            message.revision,
            message.created_revision,
            message.lease or None,
            message.expires_in_ms / 1000 if message.HasField("expires_in_ms") else None,
            message.fencing_token or None,
        )

    def change(self, event: pb.Event) -> Change[V]:
        exists = event.HasField("value")
        value = self.decode(event.value, event.revision) if exists else None
        return Change(
            event.key, value, event.revision, event.timestamp_ms, not exists, event.expired
        )
