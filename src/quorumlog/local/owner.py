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
from collections.abc import Iterator
from contextlib import suppress
from importlib import import_module
from types import CodeType
from typing import Any, Final

from quorumlog.protocol.shared_directory import IDENTITY_NAME

_IMPORTED_BY_NAME: Final = (
    "_xxsubinterpreters",
    "concurrent.futures.thread",
    "encodings.idna",
    "encodings.utf_8_sig",
)
"""The node uses these, although none of its statements imports them."""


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
    paths = [f"{sys.modules['quorumlog'].__path__[0]}/errors.py"]
    for directory in sys.path:
        with suppress(OSError):
            for name in os.listdir(directory):
                if name.removesuffix(".py").isidentifier():
                    paths.append(f"{directory}/{name}")
    return paths


def _import_whole_node() -> None:
    """Import the node, and all that its functions would import later. This takes seconds."""
    import_module("quorumlog.local.directory")
    for name in _IMPORTED_BY_NAME:
        with suppress(ImportError):  # another version of Python
            import_module(name)
    searched: set[str] = set()
    # Each round may load further modules, whose functions have imports too.
    while True:
        loaded = {name for name in sys.modules if name.startswith("quorumlog.")} - searched
        if not loaded:
            return
        searched |= loaded
        for name in sorted(loaded):
            loader: Any = sys.modules[name].__loader__
            for module, members in _later_imports(loader.get_code(name)):
                with suppress(ImportError):  # an extra that is not installed
                    __import__(module, fromlist=members)


def _later_imports(code: CodeType) -> Iterator[tuple[str, list[str]]]:
    """Yield the modules that the functions in ``code`` import, each with the name after ``import``
    if the statement begins with ``from``."""
    import dis

    for inner in code.co_consts:
        if not isinstance(inner, CodeType):
            continue
        yield from _later_imports(inner)
        opcodes = inner.co_code[::2]  # an instruction has two bytes: its opcode and its argument
        if dis.opmap["IMPORT_NAME"] not in opcodes:
            continue  # most functions, which are slow to disassemble
        module = ""
        for instruction in dis.get_instructions(inner):
            if instruction.opname == "IMPORT_NAME":
                module = instruction.argval
                yield module, []
            elif instruction.opname == "IMPORT_FROM":
                yield module, [instruction.argval]
