"""Lets a process that root has started serve a directory as the user who owns the data.

A command under sudo must not leave files that the service cannot write. So ``process.py``, the
background process that serves a ``file:`` directory, calls :func:`become_owner` before it creates
any file. The user of the client's own process does not change.

The change of user is simple, but imports must keep working after it. The node imports many modules
only when it needs them, and the owner may be unable to read the Python of root. There are two
remedies:

1. If a directory above the packages shuts the owner out, as /root does, the process opens the
   package directories beforehand, and imports through these descriptors.
2. If the packages themselves are unreadable, the process imports beforehand everything that the
   node could ever import.
"""

import os
import sys
from contextlib import suppress
from importlib import import_module
from pkgutil import iter_modules
from typing import Final

import quorumlog
from quorumlog.errors import ConfigError
from quorumlog.protocol.shared_directory import IDENTITY_NAME

_NOT_OF_A_NODE: Final = frozenset(
    {"__main__", "cli", "client", "django", "eventsourcing", "outbox", "projections", "testing"}
    | {"tracing", "_shared.arrow", "server.gateway", "server.http"}
)
"""Large packages of quorumlog from which the node of a directory imports nothing lazily."""

_LAZY_LIBRARIES: Final = (
    *("_xxsubinterpreters", "concurrent.futures.thread", "encodings.idna"),
    *("ctypes", "difflib", "tempfile", "tomllib", "google.protobuf.json_format", "structlog"),
    *("backports.zstd", "compression.zstd", "cramjam", "uvloop"),
    *("cryptography.hazmat.primitives.ciphers.aead", "dns.asyncresolver", "dns.rdtypes.IN.SRV"),
)
"""Other modules that the node imports at their first use. A test compares this with its source."""


def become_owner(path: str) -> None:
    """Change to the user and group that own the data in ``path``.

    Nothing happens unless this process is root's, and the data is another user's. The process also
    stays root's if the owner cannot write to the directory.
    """
    identity = f"{path}/{IDENTITY_NAME}"
    owner = os.stat(identity if os.path.exists(identity) else path)
    if os.geteuid() != 0 or owner.st_uid == 0:
        return
    _hold_import_paths()
    packages = _installed_packages()
    with suppress(OSError):  # root of a container may not be able to change its user
        os.setgroups([])
        os.setgid(owner.st_gid)
        # Only the effective user for now, because that change can be undone.
        os.seteuid(owner.st_uid)
        can_use = os.access(path, os.W_OK, effective_ids=True)
        can_import = all(os.access(package, os.R_OK, effective_ids=True) for package in packages)
        os.seteuid(0)
        if can_use:
            if not can_import:
                _import_whole_node()
            os.setuid(owner.st_uid)


def _hold_import_paths() -> None:
    """Import through descriptors from now on, where Linux offers that. The Python of root may be
    below a directory that no other user can enter, such as /root."""
    if not os.path.isdir("/proc/self/fd"):
        return
    held: dict[str, str] = {}
    # The longest first, because site-packages may be inside the directory of the library.
    for path in sorted(set(sys.path), key=len, reverse=True):
        with suppress(OSError):
            held[path] = f"/proc/self/fd/{os.open(path, os.O_RDONLY | os.O_DIRECTORY)}"

    def through_descriptor(path: str) -> str:
        for directory, replacement in held.items():
            if f"{path}/".startswith(f"{directory}/"):
                return replacement + path.removeprefix(directory)
        return path

    sys.path[:] = map(through_descriptor, sys.path)
    # A package that is imported already finds its modules by its own list of paths.
    for module in list(sys.modules.values()):
        paths = getattr(module, "__dict__", {}).get("__path__")
        if isinstance(paths, list):
            paths[:] = map(through_descriptor, paths)


def _installed_packages() -> list[str]:
    """Return the paths of the modules and packages that this process can import."""
    paths = [f"{quorumlog.__path__[0]}/errors.py"]
    for directory in sys.path:
        with suppress(OSError):
            for name in os.listdir(directory):
                if name.removesuffix(".py").isidentifier():
                    paths.append(f"{directory}/{name}")
    return paths


def _import_whole_node() -> None:
    """Import the node, and all that its functions would import later. This takes seconds."""
    for name in _LAZY_LIBRARIES:
        with suppress(ImportError):  # an extra that is not installed, or another Python
            import_module(name)
    _import_with_submodules("quorumlog")


def _import_with_submodules(name: str) -> None:
    # Not `pkgutil.walk_packages`, which cannot skip a package.
    if name.removeprefix("quorumlog.") in _NOT_OF_A_NODE:
        return
    try:
        paths = getattr(import_module(name), "__path__", [])
    except (ImportError, ConfigError):  # it needs an extra that is not installed
        return
    for module in iter_modules(paths):
        _import_with_submodules(f"{name}.{module.name}")
