"""Snapshots of aggregates, in memory and as bytes.

A snapshot is the state of a stream after some event. It also says which records and which keys of
subjects the state was made of. With these, ``states.py`` checks before each use that the snapshot
is still true: events can be deleted, erased, or replaced by a restore.

An event with a subject is encrypted with the subject's key, and is *erased* when that key is
deleted, or *forgotten*.

A stored snapshot is the CRC-32 of the rest in 4 bytes, and a list in MessagePack:

===========  =======================================================================================
format       1
declared     SHA-256 of what the program has declared: the aggregate's version, the names and
             versions of the event types, and the names of the state's fields
first        the version of the first record
last         version, position, time and id of the last record
keys         for each key of the events: subject, id, and whether it existed
state        MessagePack of :mod:`quorumlog.eventstore.aggregates.state_codec`. It is encrypted with
             all existing keys together, so the loss of any one makes it unreadable
===========  =======================================================================================
"""

import pickle
from collections.abc import Mapping
from copy import deepcopy
from hashlib import sha256
from typing import Any, Final, NamedTuple
from zlib import crc32

from quorumlog._base.signal_handlers import reraise_interruption
from quorumlog.errors import ConfigError
from quorumlog.eventstore import encryption
from quorumlog.eventstore.event_types import EventTypes
from quorumlog.eventstore.subjects import Subjects, UsedKey
from quorumlog.log.key_index.versions import RECORD_ID
from quorumlog.types import VersionedRecord

_FORMAT: Final = 1
_CRC_BYTES: Final = 4
_VERSION_LIMIT: Final = 1 << 62
"""No stream has such a version. A read from a far greater one would raise an error."""


class FrozenState:
    """A state that only hands out copies, so that the program cannot change a snapshot.

    It is kept as a pickle, which never leaves the process.

    Attributes:
        size_bytes: the size of the pickle. 0: the state cannot be pickled.
    """

    def __init__(self, state: object) -> None:
        self._pickled = b""
        self._state = None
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
    """The identity of a record. Its version and position are not enough, because after a restore
    another record can have both.
    """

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
        keys: the subject keys of its encrypted events, and whether each key existed when its
            events were folded. If not, the fold got them as erased.
        unsaved: the number of records since the stored snapshot.
        forgotten_count: that of the subject keys before ``keys`` were last checked. While it stays
            the same, they need no further check. It is not stored.
    """

    state: FrozenState
    first: int
    last: Anchor
    keys: Mapping[UsedKey, bool]
    unsaved: int = 0
    forgotten_count: int | None = None


def secrets_of(subjects: Subjects, keys: Mapping[UsedKey, bool]) -> bytes | None:
    """Return the joined secrets of the existing ``keys``, which encrypt a snapshot. Blocks.

    Returns None if a key was forgotten or restored since, so that the snapshot is outdated.
    """
    secrets = subjects.secrets(keys) if keys else {}
    if any((key in secrets) != existed for key, existed in keys.items()):
        return None
    return b"".join(secrets[key] for key in sorted(secrets))


class SnapshotCodec:
    """The converter between snapshots of one aggregate and their stored bytes.

    Its methods block, because they read the keys of subjects.
    """

    def __init__(
        self, cls: type, fold: object, version: int, types: EventTypes, subjects: Subjects
    ) -> None:
        from quorumlog.eventstore.aggregates.state_codec import ProgramClasses, StateCodec

        known = sorted(types._by_name.items())
        event_classes = [each.cls for _, each in known]
        program = ProgramClasses([cls, fold, *event_classes])
        # Releases before 0.9 have a hash of the code in this place. So they never use these
        # snapshots, and theirs are never used here: they may be of an outdated fold.
        declared = version, [(name, each.version) for name, each in known], program.fields_of(cls)
        self._digest = sha256(repr(declared).encode()).digest()
        self._states = StateCodec(program.all())
        self._subjects = subjects

    def encode(self, snapshot: Snapshot) -> bytes | None:
        """Return the bytes to store, or None if a subject key has changed since the fold."""
        import msgpack

        secrets = secrets_of(self._subjects, snapshot.keys)
        if secrets is None:
            return None
        state = msgpack.packb(self._states.to_plain(snapshot.state.copy()))
        keys = [(*key, existed) for key, existed in snapshot.keys.items()]
        fields = _FORMAT, self._digest, snapshot.first, snapshot.last, keys
        body: bytes = msgpack.packb((*fields, encryption.sealed(secrets, state)))
        return crc32(body).to_bytes(_CRC_BYTES) + body

    def decode(self, data: bytes) -> Snapshot | None:
        """Return the snapshot, or None if it is damaged, or has another version or other keys."""
        import msgpack

        body = data[_CRC_BYTES:]
        if data[:_CRC_BYTES] != crc32(body).to_bytes(_CRC_BYTES):
            return None
        try:
            format_number, digest, first, last, listed, sealed = msgpack.unpackb(body)
            anchor = Anchor(*last)
            is_version = type(anchor.version) is int and 0 <= anchor.version < _VERSION_LIMIT
            if (format_number, digest) != (_FORMAT, self._digest) or not is_version:
                return None
            keys = {UsedKey(subject, key_id): existed for subject, key_id, existed in listed}
            if (secrets := secrets_of(self._subjects, keys)) is None:
                return None
            state = self._states.from_plain(msgpack.unpackb(encryption.unsealed(secrets, sealed)))
            return Snapshot(FrozenState(state), first, anchor, keys)
        except Exception as error:
            reraise_interruption(error)
            # The caller reads the events instead, and that reports a failure of the key file.
            return None
