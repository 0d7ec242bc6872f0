"""A state together with the events that it was made of, and its bytes.

A stored snapshot is the CRC-32 of the rest in 4 bytes, and a list in MessagePack:

===========  =======================================================================================
format       1
fingerprint  see :mod:`quorumlog.eventstore.aggregates.fingerprint`
first        the version of the first record
last         version, position, time and id of the last record
keys         for each key of the events: subject, id, and whether it existed
state        MessagePack of :mod:`quorumlog.eventstore.aggregates.state_codec`. It is encrypted with
             all existing keys together, so the loss of any one makes it unreadable
===========  =======================================================================================
"""

import pickle
from collections.abc import Mapping, Sequence
from copy import deepcopy
from typing import Any, Final, NamedTuple
from zlib import crc32

from quorumlog.errors import ConfigError
from quorumlog.eventstore import encryption
from quorumlog.eventstore.subjects import Subjects, UsedKey
from quorumlog.log.key_index.versions import RECORD_ID
from quorumlog.types import KeySpan, VersionedRecord

_FORMAT: Final = 1


class FrozenState:
    """Hands out copies of a state, so that no program can change it. Never leaves the process."""

    def __init__(self, state: object) -> None:
        self._pickled, self._state = b"", None
        try:
            self._pickled = pickle.dumps(state, pickle.HIGHEST_PROTOCOL)
        except (pickle.PicklingError, AttributeError, TypeError):
            # Much slower, but it also takes local classes and functions.
            try:
                self._state = deepcopy(state)
            except TypeError as error:
                raise ConfigError(
                    f"a {type(state).__name__} cannot be copied ({error}): keep only data in it"
                ) from error
        self.size_bytes = len(self._pickled)

    def copy(self) -> Any:
        return pickle.loads(self._pickled) if self._pickled else deepcopy(self._state)


class Anchor(NamedTuple):
    """Identifies a record. After a restore, another record can have its version and position."""

    version: int
    position: int
    timestamp_ms: int
    id: bytes

    @classmethod
    def of(cls, record: VersionedRecord) -> "Anchor":
        record_id = record.headers.get(RECORD_ID, b"")
        return cls(record.version, record.offset, record.timestamp_ms, record_id)


class Snapshot(NamedTuple):
    """The state after the records of a stream from version ``first`` to ``last``.

    Attributes:
        keys: those of its encrypted events, and whether each one existed.
        unsaved: the number of records since the stored snapshot.
        oldest_position: that of the oldest record of the stream, which is ``first`` or the
            deletion before it. It is not stored: the check of a stored snapshot finds it.
        span: set if this process has appended ``last``, and expects no other writer. It is the
            condition under which the snapshot is still the state of the stream.
    """

    state: FrozenState
    first: int
    last: Anchor
    keys: Mapping[UsedKey, bool]
    unsaved: int = 0
    oldest_position: int = 0
    span: KeySpan | None = None


def secrets_of(subjects: Subjects, keys: Mapping[UsedKey, bool]) -> bytes | None:
    """The secrets of the existing ``keys``. None: a key was forgotten or restored. Blocks."""
    found = subjects.secrets(keys) if keys else {}
    if any((key in found) != existed for key, existed in keys.items()):
        return None
    return b"".join(found[key] for key in sorted(found))


class SnapshotCodec:
    """Its methods block."""

    def __init__(self, code: Sequence[object], subjects: Subjects) -> None:
        """``code`` has everything besides the events that a state depends on."""
        from quorumlog.eventstore.aggregates.fingerprint import fingerprint
        from quorumlog.eventstore.aggregates.state_codec import StateCodec

        self._digest, classes = fingerprint(code)
        self._states = StateCodec(classes)
        self._subjects = subjects

    def encode(self, snapshot: Snapshot) -> bytes | None:
        """None: it is outdated."""
        import msgpack

        secrets = secrets_of(self._subjects, snapshot.keys)
        if secrets is None:
            return None
        state = msgpack.packb(self._states.to_plain(snapshot.state.copy()))
        keys = [(*key, existed) for key, existed in snapshot.keys.items()]
        fields = _FORMAT, self._digest, snapshot.first, snapshot.last, keys
        body: bytes = msgpack.packb((*fields, encryption.sealed(secrets, state)))
        return crc32(body).to_bytes(4) + body

    def decode(self, data: bytes) -> Snapshot | None:
        """None: it is damaged or outdated."""
        import msgpack

        if data[:4] != crc32(data[4:]).to_bytes(4):
            return None
        try:
            number, digest, first, last, listed, sealed = msgpack.unpackb(data[4:])
            anchor = Anchor(*last)
            is_version = type(anchor.version) is int and 0 <= anchor.version < 1 << 62
            if (number, digest) != (_FORMAT, self._digest) or not is_version:
                return None
            keys = {UsedKey(subject, key_id): existed for subject, key_id, existed in listed}
            if (secrets := secrets_of(self._subjects, keys)) is None:
                return None
            state = self._states.from_plain(msgpack.unpackb(encryption.unsealed(secrets, sealed)))
            return Snapshot(FrozenState(state), first, anchor, keys)
        except Exception:
            # The caller reads the events instead, and that reports a failure of the key file.
            return None
