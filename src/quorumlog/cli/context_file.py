"""The file with the named contexts of a user.

It has the paths of tokens and keys, not their contents::

    {"version": 1, "current": "prod", "contexts": {"prod": {"servers": ["a:7400"], ...}}}

A *context* is a name for a cluster and its credentials. ``quorumlog context`` changes the file, and
a command reads it unless its flags or the environment name a server.
"""

import json
import os
import stat
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field, fields
from pathlib import Path
from typing import Any, Final

from quorumlog._base.quoting import shell_word
from quorumlog._base.runtime.durable_files import replace_private_file
from quorumlog._base.runtime.system import SystemLock, lock_file
from quorumlog.errors import ConfigError, InvalidArgument
from quorumlog.protocol.names import check_name

_VERSION: Final = 1
_MAX_NAME_CHARACTERS: Final = 64
_LOCK_TIMEOUT_S: Final = 5.0


@dataclass(frozen=True, slots=True)
class Access:
    """A cluster, and the files with the credentials for it."""

    servers: list[str]
    tls_ca: str | None = None
    tls_cert: str | None = None
    tls_key: str | None = None
    token_file: str | None = None


@dataclass(slots=True)
class Contexts:
    """The contents of the file. ``current`` names the context of commands that name no server."""

    current: str | None = None
    by_name: dict[str, Access] = field(default_factory=dict)

    def get(self, name: str) -> Access:
        if name not in self.by_name:
            others = f"use one of {', '.join(sorted(self.by_name))}, or " * bool(self.by_name)
            raise ConfigError(
                f"the context {name!r} does not exist: {others}add it with `quorumlog context add`"
            )
        return self.by_name[name]


def contexts_path() -> Path:
    base = os.environ.get("XDG_CONFIG_HOME", "")
    # The specification of XDG says that a relative path is ignored.
    directory = base if os.path.isabs(base) else os.path.expanduser("~/.config")
    return Path(directory, "quorumlog", "contexts.json")


def check_context_name(name: str) -> None:
    check_name("context", name, _MAX_NAME_CHARACTERS)


def load_contexts() -> Contexts:
    """Return the contexts of this user, or none if there is no file.

    Raises ConfigError with the path and the cause, if the file exists and cannot be used.
    """
    path = contexts_path()
    # Also false if the home directory is closed to this user, as it is for many services.
    if not os.path.lexists(path):
        return Contexts()
    try:
        if os.name == "posix" and path.stat().st_mode & (stat.S_IWGRP | stat.S_IWOTH):
            raise ConfigError(
                f"other users can change {path}, and so the servers that get your tokens: check "
                f"the file, and run `chmod 600 {shell_word(str(path))}`"
            )
        data = path.read_bytes()
    except OSError as error:
        raise ConfigError(f"the contexts in {path} cannot be read: {error.strerror}") from error
    try:
        return _decoded(json.loads(data))
    except (ValueError, RecursionError, InvalidArgument) as error:
        cause = f"it is not JSON: {error}" if isinstance(error, json.JSONDecodeError) else error
        raise ConfigError(
            f"the contexts in {path} cannot be used ({cause}): correct or delete the file"
        ) from error


@contextmanager
def changing_contexts() -> Iterator[Contexts]:
    """Yield the contexts under a lock, for the caller to change, and then replace the file
    atomically. If the block raises, the file stays as it was."""
    # The target of a link is replaced, because many users link their settings to a repository.
    path = Path(os.path.realpath(contexts_path()))
    try:
        path.parent.mkdir(0o700, parents=True, exist_ok=True)
        lock = _lock(contexts_path().with_suffix(".lock"))
        try:
            contexts = load_contexts()
            yield contexts
            _save(path, contexts)
        finally:
            lock.release()
    except OSError as error:
        raise ConfigError(f"the contexts in {path} cannot be written: {error.strerror}") from error


def _lock(path: Path) -> SystemLock:
    end_s = time.monotonic() + _LOCK_TIMEOUT_S
    while time.monotonic() < end_s:
        with suppress(BlockingIOError):
            return lock_file(str(path))
        time.sleep(0.01)  # flock has no timeout
    raise ConfigError(f"another command is changing the contexts, and holds {path}: try again")


def _save(path: Path, contexts: Contexts) -> None:
    named = {name: asdict(access) for name, access in sorted(contexts.by_name.items())}
    document = {"version": _VERSION, "current": contexts.current, "contexts": named}
    replace_private_file(path, f"{json.dumps(document, indent=2)}\n".encode())


def _decoded(document: Any) -> Contexts:
    """Check the JSON of the file, and convert it. Raises ValueError and InvalidArgument."""
    if not isinstance(document, dict) or not isinstance(document.get("contexts"), dict):
        raise ValueError('it must be an object with the object "contexts"')
    version = document.get("version")
    if version != _VERSION:
        raise ValueError(f"its version is {version!r}, and this release reads version {_VERSION}")
    by_name = {name: _access(name, members) for name, members in document["contexts"].items()}
    current = document.get("current")
    if current not in (None, *by_name):
        raise ValueError(f"the current context {current!r} does not exist")
    return Contexts(current, by_name)


def _access(name: str, members: Any) -> Access:
    check_context_name(name)
    servers = members.get("servers") if isinstance(members, dict) else None
    if not (servers and isinstance(servers, list) and all(isinstance(s, str) for s in servers)):
        raise ValueError(f'context {name} must have "servers", a list of addresses')
    for member, value in members.items():
        # A mistyped "tls_ca" must not lead to a token in clear text.
        if member not in (field.name for field in fields(Access)):
            raise ValueError(f"context {name} has the unknown member {member!r}")
        if member != "servers" and not (value is None or (value and isinstance(value, str))):
            raise ValueError(f"{member} of context {name} must be a path or null")
    return Access(**members)
