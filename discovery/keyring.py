"""The keyring of gossip, and its key file.

Keys have 16, 24 or 32 bytes, for AES-128, AES-192 or AES-256. The *primary* key encrypts outgoing
messages. Incoming ones may be encrypted with any key of the ring. Rotate a key in three steps, and
complete each on all nodes before the next one: install the new key, use it, remove the old one.

The file has Serf's format: a JSON list of Base64 keys, the primary one first. This module uses the
operating system directly, because the disk port has no owners and permissions. No error or
representation contains a key.
"""

import base64
import binascii
import json
import os
import threading
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from quorumlog._base.runtime.durable_files import replace_private_file
from quorumlog._base.runtime.system import absolute_path
from quorumlog.errors import ConfigError, InvalidArgument
from quorumlog.log.segments.key_ring import check_trust

KEY_SIZES: Final = (16, 24, 32)
MAX_KEYS: Final = 16
"""Limit of the keys in a ring, because each may be tried on every packet."""

MAX_FILE_BYTES: Final = 64 * 1024
_NEW_SUFFIX: Final = ".new"
_Stamp = tuple[int, int, int]
_MAKE_ONE: Final = "`head -c 32 /dev/urandom | base64` or `serf keygen` makes a key"


class GossipKeys:
    """A keyring. Its methods may be called from any thread, and a ``keys`` tuple never changes.

    ``path`` is the file to which changes are written before they take effect, or empty. Raises
    ``ConfigError`` for invalid keys.
    """

    def __init__(self, keys: Sequence[bytes], path: str = "") -> None:
        self._keys = _checked(keys)
        self._path = absolute_path("gossip_keys", path) if path else ""
        self._lock = threading.Lock()
        self._stamp: _Stamp | None = None

    def __repr__(self) -> str:
        return f"GossipKeys({len(self._keys)} keys, path={self._path!r})"

    @property
    def keys(self) -> tuple[bytes, ...]:
        """The primary key, and then the others."""
        return self._keys

    @property
    def path(self) -> str:
        return self._path

    def install(self, key: bytes) -> None:
        """Also accept messages that are encrypted with ``key``. Does nothing if the ring has it.

        Raises ``InvalidArgument`` for a key of the wrong size or a full ring, and ``ConfigError``
        if the file cannot be written. The ring does not change then. This also holds for ``use``
        and ``remove``.
        """
        with self._lock:
            if key not in self._keys:
                self._change((*self._keys, key))

    def use(self, key: bytes) -> None:
        """Make ``key`` the primary key. It must be in the ring."""
        with self._lock:
            if key not in self._keys:
                raise InvalidArgument("this key is not in the ring: install it first")
            self._change((key, *(other for other in self._keys if other != key)))

    def remove(self, key: bytes) -> None:
        """Remove ``key``, unless the ring does not have it. It must not be the primary key."""
        with self._lock:
            if key == self._keys[0]:
                raise InvalidArgument(
                    "this is the primary key: make another key the primary one first"
                )
            self._change(tuple(other for other in self._keys if other != key))

    def refresh(self) -> bool:
        """Load the file if it has changed. Returns whether the keys are different.

        Raises ``ConfigError`` like ``load``, once for each change of the file, and keeps the keys.
        """
        with self._lock:
            stamp = _stamp_of(self._path)
            if stamp == self._stamp:
                return False
            self._stamp = stamp
            before = self._keys
            self._keys = _read(self._path)
            return self._keys != before

    @staticmethod
    def load(path: str) -> "GossipKeys":
        """Load the keyring from the file at ``path``.

        Raises ``ConfigError`` if the file is missing or invalid, or if other users can read it.
        """
        path = absolute_path("gossip_keys", path)
        # Take the stamp before reading. A change in between is then found by the next refresh.
        stamp = _stamp_of(path)
        ring = GossipKeys(_read(path), path)
        ring._stamp = stamp
        return ring

    def _change(self, keys: tuple[bytes, ...]) -> None:
        if keys == self._keys:
            return
        try:
            _checked(keys)
        except ConfigError as error:
            raise InvalidArgument(str(error)) from None
        if self._path:
            _write(self._path, keys)
        self._keys = keys


def _stamp_of(path: str) -> _Stamp | None:
    """A value that differs after the file was written or replaced. None if there is no file."""
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_ino, status.st_mtime_ns, status.st_size


def _checked(keys: Sequence[bytes]) -> tuple[bytes, ...]:
    if not 1 <= len(keys) <= MAX_KEYS:
        raise ConfigError(f"a gossip key ring must have 1 to {MAX_KEYS} keys, not {len(keys)}")
    for key in keys:
        if len(key) not in KEY_SIZES:
            raise ConfigError(
                f"a gossip key must have 16, 24 or 32 bytes, not {len(key)}: {_MAKE_ONE}"
            )
    if len(set(keys)) != len(keys):
        raise ConfigError("a gossip key ring contains the same key twice")
    return tuple(keys)


def _read(path: str) -> tuple[bytes, ...]:
    try:
        # Without O_NONBLOCK, opening a pipe would block.
        file = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
        with os.fdopen(file, "rb") as stream:
            check_trust(path, os.fstat(file))
            raw = stream.read(MAX_FILE_BYTES + 1)
    except OSError as error:
        raise ConfigError(
            f"gossip key file {path} cannot be read: {error.strerror}; it must be a list like "
            f'["BASE64 OF A KEY"], and {_MAKE_ONE}'
        ) from error
    try:
        return _checked(_decoded(raw))
    except ConfigError as error:
        raise ConfigError(f"gossip key file {path}: {error}") from None


def _decoded(raw: bytes) -> list[bytes]:
    """Decode the file.

    The errors have no cause, because the error of a decoder contains the text, and so the keys.
    """
    listed: object = None
    with suppress(ValueError, RecursionError):
        listed = json.loads(raw)
    if len(raw) > MAX_FILE_BYTES or not isinstance(listed, list):
        raise ConfigError(
            'it is not a JSON list of keys in Base64: write ["KEY", …], primary first'
        )
    keys: list[bytes] = []
    for number, text in enumerate(listed, 1):
        key = None
        if isinstance(text, str):
            with suppress(binascii.Error, ValueError):
                key = base64.b64decode(text, validate=True)
        if key is None:
            raise ConfigError(f"key {number} is not Base64 text")
        keys.append(key)
    return keys


def _write(path: str, keys: Sequence[bytes]) -> None:
    """Replace the file atomically. It is on stable storage when this returns.

    A symbolic link is resolved now, and not when the ring was loaded: Kubernetes updates a mounted
    secret by pointing the link to another directory.
    """
    path = os.path.realpath(path)
    text = json.dumps([base64.b64encode(key).decode() for key in keys], indent=2) + "\n"
    new_path = path + _NEW_SUFFIX
    try:
        with suppress(FileNotFoundError):
            # A process that died during a write has left this file. No other process writes here.
            os.remove(new_path)
        replace_private_file(path, text.encode(), draft=new_path)
    except OSError as error:
        raise ConfigError(f"gossip key file {path} cannot be written: {error.strerror}") from error
