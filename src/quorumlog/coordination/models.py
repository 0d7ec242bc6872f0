"""The values that tables and locks return."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Generic, NamedTuple

from quorumlog.types import subscriptable

if TYPE_CHECKING:
    from typing_extensions import TypeVar

    V = TypeVar("V", default=bytes)
else:
    from typing import TypeVar

    V = TypeVar("V")
    """The type of a table's values: bytes, or the type of its codec."""


@subscriptable
@dataclass(frozen=True, slots=True)
class Entry(Generic[V]):
    """A key of a table with its value.

    Attributes:
        revision: that of the last change of the key.
        created_revision: that of the change that created the key.
        lease: the id of the lease with which the key ends, or None.
        expires_in_s: about how long the key remains, if it has a time to live.
        fencing_token: the newest token with which the key was written, or None.
    """

    key: str
    value: V
    revision: int
    created_revision: int
    lease: int | None = None
    expires_in_s: float | None = None
    fencing_token: int | None = None


class Listing(list[Entry[V]]):
    """Entries, sorted by key. To follow them, watch from ``revision + 1``."""

    def __init__(self, entries: Iterable[Entry[V]] = (), revision: int = 0) -> None:
        super().__init__(entries)
        self.revision = revision


@subscriptable
@dataclass(frozen=True, slots=True)
class Change(Generic[V]):
    """A change of one key. The changes of one transaction have the same ``revision``.

    Attributes:
        value: None if the key was deleted.
        timestamp_ms: when the leader appended the change, in milliseconds since the Unix epoch.
        is_deleted: the key was deleted.
        is_expired: the key was deleted because its time to live or its lease expired.
    """

    key: str
    value: V | None
    revision: int
    timestamp_ms: int
    is_deleted: bool = False
    is_expired: bool = False


class Committed(NamedTuple):
    """The result of a transaction.

    Attributes:
        revision: that of the keys that it changed in its own table. 0: it changed nothing.
        is_delivered: False if another table or topic could not be reached within the time limit of
            the client. The transaction is committed nevertheless, and will take effect there.
    """

    revision: int
    is_delivered: bool = True


class Holder(NamedTuple):
    """A holder of a lock, or the leader of an election, with the value that it has announced."""

    token: int
    value: str
