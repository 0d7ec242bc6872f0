"""Encrypts the data of events with the keys of their subjects.

The value of an encrypted record:

======  ====  ==========  =========================================================================
offset  size  field       meaning
======  ====  ==========  =========================================================================
0       8     key id      the id of the subject's key
8       12    nonce       see below
20      n     ciphertext  of the data, with AES-256-GCM (NIST SP 800-38D)
20+n    16    tag         authenticates the ciphertext and the id of the event
======  ====  ==========  =========================================================================

The key and the nonce are derived from the secret of the subject with HMAC-SHA256. The nonce is that
of the id and the data of the event. So an append that is repeated has the same bytes, and the log
recognizes it.
"""

import hmac
import os
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Final, cast

from quorumlog.errors import Corrupt
from quorumlog.eventstore.models import SUBJECT
from quorumlog.eventstore.subject_keys import KEY_ID_BYTES, SubjectKey
from quorumlog.log.key_index.versions import RECORD_ID
from quorumlog.types import RecordData, VersionedRecord

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

_NONCE_BYTES: Final = 12
_NONCE_END: Final = KEY_ID_BYTES + _NONCE_BYTES
_HASH: Final = "sha256"


def encrypted(records: Iterable[RecordData], keys: Mapping[str, SubjectKey]) -> list[RecordData]:
    """``records`` with the data of each subject encrypted."""
    return [_encrypted(record, keys) for record in records]


def _encrypted(record: RecordData, keys: Mapping[str, SubjectKey]) -> RecordData:
    # The headers of events are always bytes.
    headers, value = cast("Mapping[str, bytes]", record.headers or {}), record.value
    if SUBJECT not in headers or value is None:
        return record
    key = keys[headers[SUBJECT].decode()]
    event_id = headers[RECORD_ID]
    nonce = hmac.digest(_derived(key, b"nonce"), event_id + value, _HASH)[:_NONCE_BYTES]
    cipher = _cipher(_derived(key, b"data"))
    return replace(record, value=key.id + nonce + cipher.encrypt(nonce, value, event_id))


def decrypted(
    records: Iterable[VersionedRecord], keys: Mapping[str, SubjectKey]
) -> list[VersionedRecord]:
    """``records`` with their data decrypted. Those whose key is not in ``keys`` have no value.

    Raises:
        Corrupt: the key is right, and the data is not what was encrypted.
    """
    return [_decrypted(record, keys) for record in records]


def _decrypted(record: VersionedRecord, keys: Mapping[str, SubjectKey]) -> VersionedRecord:
    headers, value = record.headers, record.value
    if SUBJECT not in headers or value is None:
        return record
    key = keys.get(headers[SUBJECT].decode())
    if key is None or key.id != value[:KEY_ID_BYTES]:
        return record._replace(value=None)
    from cryptography.exceptions import InvalidTag

    cipher = _cipher(_derived(key, b"data"))
    nonce, ciphertext = value[KEY_ID_BYTES:_NONCE_END], value[_NONCE_END:]
    try:
        return record._replace(value=cipher.decrypt(nonce, ciphertext, headers[RECORD_ID]))
    except (InvalidTag, ValueError) as error:
        raise Corrupt(
            f"the event at position {record.offset}",
            0,
            "data encrypted for its subject",
            "bytes that fail authentication",
            "Check that the subject keys belong to this event store",
        ) from error


def sealed(secret: bytes, data: bytes) -> bytes:
    """A random nonce, and the snapshot ``data`` encrypted. With an empty ``secret``: ``data``."""
    if not secret:
        return data
    nonce = os.urandom(_NONCE_BYTES)
    return nonce + _snapshot_cipher(secret).encrypt(nonce, data, None)


def unsealed(secret: bytes, data: bytes) -> bytes:
    """The argument of :func:`sealed`. Empty if ``data`` is damaged, or of another secret."""
    if not secret:
        return data
    from cryptography.exceptions import InvalidTag

    try:
        return _snapshot_cipher(secret).decrypt(data[:_NONCE_BYTES], data[_NONCE_BYTES:], None)
    except (InvalidTag, ValueError):
        return b""


def _snapshot_cipher(secret: bytes) -> "AESGCM":
    return _cipher(hmac.digest(secret, b"quorumlog snapshot", _HASH))


def _cipher(key: bytes) -> "AESGCM":
    # Not at the top, because aggregates import this module, and most stores have no subjects.
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

    return AESGCM(key)


def _derived(key: SubjectKey, purpose: bytes) -> bytes:
    return hmac.digest(key.secret, b"quorumlog event " + purpose, _HASH)
