"""The keys for encryption at rest, from a file.

The file is TOML. It has the name of the active key, with which new segments are encrypted, and all
keys by name, each 32 random bytes in Base64::

    active = "2026-11"

    [keys]
    2026-05 = "…"
    2026-11 = "…"

With ``active = ""``, new segments are not encrypted, and existing ones remain readable.

The file is configuration. It is read once at the start, by direct calls of the operating system,
because the disk port does not support owners and permissions. No error, text or representation from
this module contains a key.
"""

import base64
import binascii
import os
import re
import stat
import tomllib
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import date
from types import MappingProxyType
from typing import Final

from quorumlog._base.quoting import command_line, shell_word
from quorumlog._base.runtime.system import PathArgument, SystemDisk, absolute_path, sync_descriptor
from quorumlog._base.text import NotText, text_of
from quorumlog.errors import ConfigError
from quorumlog.log.segments.segment_header import MAX_KEY_ID_BYTES

KEY_BYTES: Final = 32
MAX_FILE_BYTES: Final = 1024 * 1024

KEY_NAME = re.compile(rf"[A-Za-z0-9_-]{{1,{MAX_KEY_ID_BYTES}}}")
_NAME_RULE = f"1 to {MAX_KEY_ID_BYTES} letters, digits, - and _"
_PLACE = re.compile(r"\(at [^()]*\)$")
_NEW_SUFFIX = ".new"
_FILE_COMMENT = (
    "# Encryption keys of quorumlog, written by `quorumlog log new-key`. Data cannot be read\n"
    "# without its key: keep a copy of this file in another place.\n"
)


class KeyRing:
    """The keys for encryption at rest. Read a key file with ``KeyRing.load``, and pass the result
    as ``keys`` to ``open``, ``follow`` or ``restore``.

    It has keys by name, one of which is active, and the source of random bytes for salts and
    nonces. It is immutable.

    Attributes:
        path: the key file that it was loaded from, or an empty string.

    Args:
        active: name of the key for new segments. Empty: new segments are not encrypted, and the
            keys are used only for reading.
        keys: the keys by name, ``KEY_BYTES`` bytes each, all different.
        random_bytes: returns the given number of unpredictable bytes. Any thread may call it.

    Raises:
        ConfigError: a name or a key is malformed, two keys are the same, or the active key is
            missing.
    """

    __slots__ = ("_active", "_keys", "_random_bytes", "path")

    def __init__(
        self,
        active: str,
        keys: Mapping[str, bytes],
        random_bytes: Callable[[int], bytes] = os.urandom,
    ) -> None:
        if not isinstance(keys, Mapping):
            # The error does not contain the value, because it may be a key.
            raise ConfigError(f"keys must be a dict from name to bytes, not {type(keys).__name__}")
        names: dict[bytes, str] = {}
        for name, key in keys.items():
            if not isinstance(name, str) or not KEY_NAME.fullmatch(name):
                raise ConfigError(
                    f"the key name {_shown(str(name))} is not valid: use {_NAME_RULE}"
                )
            if not isinstance(key, bytes):
                raise ConfigError(f"key {name!r} must be bytes, not {type(key).__name__}")
            if len(key) != KEY_BYTES:
                raise ConfigError(
                    f"key {name!r} must have {KEY_BYTES} bytes for AES-256, not {len(key)}: "
                    "create keys with `quorumlog log new-key`"
                )
            if key in names:
                raise ConfigError(
                    f"keys {names[key]!r} and {name!r} are the same: create a new one with "
                    "`quorumlog log new-key`"
                )
            names[key] = name
        if not isinstance(active, str) or (active and active not in keys):
            raise ConfigError(
                f"the active key {_shown(str(active))} is not in the key ring (keys: "
                f"{_listed(keys) or 'none'}): set active to one of its keys, or to nothing to "
                "disable encryption"
            )
        self._active = active
        self._keys = MappingProxyType(dict(keys))
        self._random_bytes = random_bytes
        self.path = ""

    def __repr__(self) -> str:
        return f"KeyRing(active={self._active!r}, names={self.names!r})"

    @property
    def active(self) -> str:
        """The name of the key for new segments. Empty: they are not encrypted."""
        return self._active

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(sorted(self._keys))

    def key(self, name: str) -> bytes | None:
        """The key with this name, or None. It is secret. Derive other keys from it."""
        return self._keys.get(name)

    def _keys_named(self, name: str) -> list[bytes]:
        """The keys that a segment with this name in its header may need."""
        key = self.key(name)
        return [] if key is None else [key]

    def random_bytes(self, size_bytes: int) -> bytes:
        """Random bytes for salts and nonces."""
        return self._random_bytes(size_bytes)

    def with_new_key(self, name: str) -> "KeyRing":
        """These keys and a new one, which is active.

        Raises:
            ConfigError: the name is already used, or malformed.
        """
        if name in self._keys:
            raise ConfigError(f"there is already a key {name!r}: choose another name")
        keys = {**self._keys, name: self._random_bytes(KEY_BYTES)}
        return KeyRing(name, keys, self._random_bytes)

    @staticmethod
    def generate(name: str, random_bytes: Callable[[int], bytes] = os.urandom) -> "KeyRing":
        """A ring with one new key."""
        return KeyRing(name, {name: random_bytes(KEY_BYTES)}, random_bytes)

    @staticmethod
    def load(path: PathArgument) -> "KeyRing":
        """Load the ring from the file at ``path``.

        A file of this user that others can read or write is refused, as ssh refuses a private key:
        after a warning, others may already know the keys. The user can correct the permissions. The
        rule is less strict for files of other owners, because the user cannot change them: a group
        may have access. Kubernetes passes secrets in this way to processes that are not root.

        Raises:
            ConfigError: the file is missing, has insecure permissions, or contains a mistake. The
                error says what to do, and never contains a key.
        """
        path = absolute_path("keys", path)
        text = _read(path)
        failed_at = None
        try:
            document = tomllib.loads(text)
        except (ValueError, RecursionError) as error:
            # A TOMLDecodeError, or the error for a number or a nesting without end.
            found = _PLACE.search(str(error))
            failed_at = found.group() if found else ""
        if failed_at is not None:
            # Raised outside of the except block, because the error of the decoder contains the
            # text, and so the keys.
            raise ConfigError(f"key file {path} is not TOML {failed_at}".rstrip())
        try:
            ring = _ring_of(document)
        except ConfigError as error:
            raise ConfigError(f"key file {path}: {error}") from None
        ring.path = path
        return ring


def write_new_key(path: PathArgument, name: str | None, today: date) -> str:
    """Add a new key to the file at ``path``, make it active, and return its name.

    A new file is readable only by its owner. An existing file keeps its owner and permissions, but
    loses its comments. The file is replaced atomically, and is on stable storage on return. So no
    segment can depend on a key that is lost in a power failure.

    Args:
        path: the key file. A symbolic link is followed.
        name: the name of the key. None: the date and a random part, so that the keys of different
            files have different names.
        today: the date for a key without a name.

    Raises:
        ConfigError: the existing file is not a key file, the name is already used, the file cannot
            be written, or another process is writing it. Nothing was changed.
    """
    path = os.path.realpath(absolute_path("the key file", path))
    new_path = path + _NEW_SUFFIX
    try:
        # This file is also the lock. Of two processes that add a key at the same time, neither may
        # lose its key.
        file = os.open(new_path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    except FileExistsError:
        raise ConfigError(
            f"{new_path} exists: another process is adding a key, or ended while it did; if none "
            "is running, remove that file and try again"
        ) from None
    except OSError as error:
        raise ConfigError(f"key file {path} cannot be written: {error.strerror}") from error
    try:
        ring, name = _extended(path, name, today)
        _fill(file, path, _text_of(ring))
        os.rename(new_path, path)
    except BaseException as error:
        with suppress(FileNotFoundError):
            os.remove(new_path)
        if isinstance(error, OSError):
            raise ConfigError(f"key file {path} cannot be written: {error.strerror}") from error
        raise
    finally:
        os.close(file)
    SystemDisk().sync_directory(os.path.dirname(path))
    return name


def _read(path: str) -> str:
    """The text of the file at ``path``, if its permissions are secure."""
    try:
        # Without O_NONBLOCK, opening a pipe would block.
        file = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
    except FileNotFoundError:
        command = command_line("quorumlog log new-key {}", path)
        raise ConfigError(f"there is no key file {path}: make one with `{command}`") from None
    except OSError as error:
        raise ConfigError(f"key file {path} cannot be read: {error.strerror}") from error
    try:
        check_trust(path, os.fstat(file))
        with os.fdopen(file, "rb", closefd=False) as stream:
            raw = stream.read(MAX_FILE_BYTES + 1)
    except OSError as error:
        raise ConfigError(f"key file {path} cannot be read: {error.strerror}") from error
    finally:
        os.close(file)
    if len(raw) > MAX_FILE_BYTES:
        raise ConfigError(
            f"key file {path} is larger than {MAX_FILE_BYTES} bytes, so it is not a key file"
        )
    try:
        return text_of(raw)
    except NotText as error:
        raise ConfigError(f"key file {path} {error}") from None


def check_trust(path: str, status: os.stat_result) -> None:
    """Raise ConfigError for a key file that is not a regular file, or that others can access.

    The rules are those of :meth:`KeyRing.load`. The error names the file and what to do.
    """
    if not stat.S_ISREG(status.st_mode):
        raise ConfigError(f"key file {path} is not a regular file")
    is_own = status.st_uid == os.geteuid()
    if status.st_mode & (0o077 if is_own else 0o007):
        raise ConfigError(
            f"key file {path} has the permissions {stat.S_IMODE(status.st_mode):04o}, so other "
            f"users may know its keys: run `chmod {'600' if is_own else '640'} "
            f"{shell_word(path)}`, and consider new keys"
        )


def _ring_of(document: Mapping[str, object]) -> KeyRing:
    for entry in document:
        if entry not in ("active", "keys"):
            raise ConfigError(f"unknown entry {_shown(entry)}: only active and [keys] are allowed")
    active, table = document.get("active"), document.get("keys")
    if not isinstance(active, str):
        raise ConfigError('active is missing or not a string: write active = "NAME OF A KEY"')
    if not isinstance(table, dict):
        raise ConfigError(
            "[keys] is missing or not a table: create one with `quorumlog log new-key`"
        )
    return KeyRing(active, {name: _decoded(name, text) for name, text in table.items()})


def _decoded(name: str, text: object) -> bytes:
    if isinstance(text, str):
        with suppress(binascii.Error, ValueError):
            return base64.b64decode(text, validate=True)
    raise ConfigError(f'key {_shown(name)} is not Base64 text: write NAME = "BASE64 OF 32 BYTES"')


def _extended(path: str, name: str | None, today: date) -> tuple[KeyRing, str]:
    """The ring in the file at ``path``, if it exists, with a new key, and the name of that key."""
    ring = KeyRing.load(path) if os.path.lexists(path) else None
    if name is None:
        name = f"{today.isoformat()}-{os.urandom(4).hex()}"
    if ring is None:
        return KeyRing.generate(name), name
    return ring.with_new_key(name), name


def _text_of(ring: KeyRing) -> bytes:
    lines = [f'{_FILE_COMMENT}active = "{ring.active}"\n\n[keys]\n']
    for name in ring.names:
        lines.append(f'{name} = "{base64.b64encode(ring.key(name) or b"").decode()}"\n')
    return "".join(lines).encode()


def _fill(file: int, path: str, text: bytes) -> None:
    """Write and sync the file that will replace the one at ``path``."""
    if os.path.exists(path):
        status = os.stat(path)
        if (status.st_uid, status.st_gid) != (os.geteuid(), os.getegid()):
            os.fchown(file, status.st_uid, status.st_gid)
        os.fchmod(file, stat.S_IMODE(status.st_mode))
    while text:
        text = text[os.write(file, text) :]
    sync_descriptor(file)


def _shown(name: str) -> str:
    """``name`` for an error message. A long one is not shown, because it may be a misplaced key."""
    if len(name) <= MAX_KEY_ID_BYTES:
        return repr(name)
    return f"of {len(name)} characters"


def _listed(names: Mapping[str, bytes]) -> str:
    return ", ".join(sorted(names))
