"""Uses the keys of subjects for one event store, and notices if they are not its own.

An event is encrypted with the key of its subject, and *forgetting* the subject deletes that key. So
a missing key normally means erased data. But with the wrong key file, all data would look erased,
and this module must tell the two apart.

Each encrypted event has the id of its key, and a store for keys remembers the ids of the keys that
it has deleted. So a key is present, forgotten or unknown. The keys belong to an event store if they
know the key of its newest encrypted event.

The event store checks this once, at the latest before it creates or deletes a key: it reads the
events with a subject backwards, and passes their keys to :meth:`Subjects.check`.

Release 0.2 did not record deletions. Its keys are *old*, which their ids show. If it has used the
key file, an unknown old key is *doubtful*: it was either forgotten, or belongs to another file.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from numbers import Integral
from os import PathLike
from typing import NamedTuple, cast
from uuid import UUID

from quorumlog._base.runtime.system import PathArgument, real_path
from quorumlog.errors import (
    ConfigError,
    InvalidArgument,
    KeyMissing,
    PermissionDenied,
    Unauthenticated,
)
from quorumlog.eventstore.models import SUBJECT
from quorumlog.eventstore.subject_keys import (
    KEY_ID_BYTES,
    SqliteSubjectKeys,
    SubjectKey,
    SubjectKeys,
    has_old_keys,
    key_file_path,
    may_have_forgotten,
    record_as_forgotten,
)
from quorumlog.eventstore.translation import is_event
from quorumlog.types import RecordData, VersionedRecord


class UsedKey(NamedTuple):
    """The key with which an event was encrypted."""

    subject: str
    id: bytes


def used_keys(records: Iterable[VersionedRecord]) -> list[UsedKey]:
    """The keys of the encrypted events among ``records``, in their order."""
    return [
        UsedKey(record.headers[SUBJECT].decode(), record.value[:KEY_ID_BYTES])
        for record in records
        if SUBJECT in record.headers and is_event(record) and record.value is not None
    ]


def subjects_of(records: Iterable[RecordData | VersionedRecord]) -> Collection[str]:
    """The subjects of events whose data is, or has to be, encrypted."""
    return {
        cast(bytes, record.headers[SUBJECT]).decode()
        for record in records
        if record.headers and SUBJECT in record.headers
    }


def names_of(subject: object) -> set[str]:
    """The names under which events can have ``subject``. An event type takes ``str`` of its field,
    and a ``NewEvent`` the text itself. These differ for a member of ``class Kind(str, Enum)``."""
    if isinstance(subject, str):
        return {str(subject), str.__str__(subject)}
    if isinstance(subject, int) and not isinstance(subject, bool):
        return {str(subject), int.__repr__(subject)}
    return set() if subject is None else {str(subject)}


def check_is_name(subject: object) -> None:
    """Raise unless a missing key proves that ``subject`` has no readable data.

    A subject field can have any type, so ``forget`` tries the ``str`` of any object first. But a
    list or a database row without a key is more likely a mistake than a forgotten person.
    """
    if isinstance(subject, bool) or not isinstance(subject, str | UUID | Integral | None):
        raise InvalidArgument(
            f"nothing was erased, because this {type(subject).__name__} names no subject with a "
            "key: call `forget` for each subject, with a str, UUID or int"
        )


class Subjects:
    """One event store's access to the keys of its subjects, with the check that they are its own.

    Any thread may call it. The methods block. Those that need keys raise KeyMissing if the store
    was opened without ``subject_keys``.

    Attributes:
        is_checked: the keys belong to the event store, or that cannot be found out. Until then, no
            key may be created or deleted.
    """

    def __init__(self, keys: SubjectKeys | None) -> None:
        self._optional_keys = keys
        # A class for release 0.2 may use the name for something else.
        forgotten = getattr(keys, "forgotten", None)
        self._forgotten = forgotten if callable(forgotten) else None
        self.is_checked = self._forgotten is None
        self._doubtful: UsedKey | None = None
        """An unknown key that release 0.2 may have deleted, which left no trace."""

    @property
    def _keys(self) -> SubjectKeys:
        if self._optional_keys is None:
            raise KeyMissing(
                "the data of subjects is encrypted: open the event store with subject_keys"
            )
        return self._optional_keys

    def encrypted(self, records: Sequence[RecordData]) -> list[RecordData]:
        from quorumlog.eventstore import encryption

        return encryption.encrypted(records, self._keys.create(subjects_of(records)))

    def decrypted(self, records: Sequence[VersionedRecord]) -> tuple[list[VersionedRecord], bool]:
        """Return ``records`` without encryption, and whether one of their keys is doubtful.

        An event with such a key looks erased. The caller may trust that only after the check that
        the keys belong to the event store. Raises KeyMissing for any other unknown key.
        """
        from quorumlog.eventstore import encryption

        used = set(used_keys(records))
        present = self._keys.find({used_key.subject for used_key in used})
        unknown = self._unknown(used, present)
        for used_key in unknown:
            if not may_have_forgotten(self._keys, used_key.id):
                raise self._unknown_key(used_key)
        return encryption.decrypted(records, present), bool(unknown)

    def secrets(self, used: Collection[UsedKey]) -> dict[UsedKey, bytes]:
        """The secrets of those keys that exist. Snapshots of aggregates are encrypted with them."""
        present = self._keys.find({used_key.subject for used_key in used})
        existing = {UsedKey(subject, key.id): key.secret for subject, key in present.items()}
        return {used_key: existing[used_key] for used_key in used if used_key in existing}

    def forget(self, subject: str) -> bool:
        return self._keys.forget(subject)

    def forgotten_count(self) -> int | None:
        """A number that changes when a key is deleted. None: the store for keys has none."""
        count = getattr(self._keys, "forgotten_count", None)
        return count() if callable(count) else None

    def forget_lost(self, used: Collection[UsedKey]) -> int:
        """Let the unknown ones of ``used`` count as forgotten, and return their number."""
        keys = self._keys
        if not isinstance(keys, SqliteSubjectKeys):
            raise InvalidArgument(
                f"lost keys can only be recorded in a key file, not in {type(keys).__name__}: let "
                "its method `forgotten` return their ids"
            )
        lost = self._unknown(used, keys.find({used_key.subject for used_key in used}))
        record_as_forgotten(keys, [used_key.id for used_key in lost])
        return len(lost)

    @contextmanager
    def checking(self) -> Iterator[None]:
        """In the block, pass the keys of all events to ``check``, until ``is_checked``."""
        try:
            yield
        except Unauthenticated:
            raise  # It is a kind of PermissionDenied, but must not end the check.
        except PermissionDenied:
            pass  # A program may be allowed to append only.
        else:
            # If all keys were doubtful, release 0.2 has forgotten all subjects of the store, or the
            # file is that of another store. Old keys that are left in it suggest the latter,
            # because no event of this store uses them.
            if not self.is_checked and self._doubtful is not None and has_old_keys(self._keys):
                raise self._unknown_key(self._doubtful)
        self.is_checked = True

    def check(self, used: Sequence[UsedKey]) -> None:
        """Set ``is_checked`` if the newest key in ``used`` is known, and raise KeyMissing if not.

        A key that release 0.2 may have deleted proves nothing, so the next older key decides.

        Args:
            used: the keys of some events, oldest first. Pass older ones in the next call.
        """
        newest_first = dict.fromkeys(reversed(used))
        present = self._keys.find({used_key.subject for used_key in newest_first})
        unknown = self._unknown(newest_first, present)
        for used_key in newest_first:
            if used_key not in unknown:
                self.is_checked = True
                return
            if not may_have_forgotten(self._keys, used_key.id):
                raise self._unknown_key(used_key)
            self._doubtful = used_key

    def close(self) -> None:
        if self._optional_keys is not None:
            self._optional_keys.close()

    def _unknown(self, used: Iterable[UsedKey], present: Mapping[str, SubjectKey]) -> set[UsedKey]:
        """Return the keys of ``used`` that are neither in ``present`` nor recorded as forgotten."""
        absent = [
            used_key
            for used_key in used
            if used_key.subject not in present or present[used_key.subject].id != used_key.id
        ]
        if not absent or self._forgotten is None:
            return set()
        forgotten = set(self._forgotten({used_key.id for used_key in absent}))
        return {used_key for used_key in absent if used_key.id not in forgotten}

    def _unknown_key(self, key: UsedKey) -> KeyMissing:
        keys = self._keys
        name = repr(keys) if isinstance(keys, SqliteSubjectKeys) else type(keys).__name__
        return KeyMissing(
            f"{name} does not have the key {key.id.hex()} of the subject {key.subject!r}, and has "
            "not forgotten it: open the event store with its own subject_keys, or with a newer "
            "backup of them; if the keys are permanently lost, call forget_lost_keys()"
        )


def opened_keys(
    keys: SubjectKeys | PathArgument | None, path: PathArgument | None = None
) -> SubjectKeys | None:
    """The store for the keys of an event store in ``path``."""
    from pathlib import Path

    if keys is None:
        return None
    if not isinstance(keys, str | PathLike):
        if not callable(getattr(keys, "create", None)):
            raise InvalidArgument(
                f"subject_keys must be a path or a store for keys, not {type(keys).__name__}"
            )
        return keys
    file = Path(key_file_path(keys))
    if path is not None and file.is_relative_to(real_path("path", path)):
        raise ConfigError(
            f"subject_keys must not be in the directory of the event store, as {file} is: copies "
            "of the directory would contain the keys"
        )
    return SqliteSubjectKeys(file)
