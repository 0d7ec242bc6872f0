"""Runs a module of quorumlog in another process, with the Python and the packages of this one."""

import os
import sys
from typing import Final

_DEBUGGING: Final = (
    "PYTHONASYNCIODEBUG",
    "PYTHONDEVMODE",
    "PYTHONINSPECT",
    "PYTHONMALLOC",
    "PYTHONPROFILEIMPORTTIME",
    "PYTHONTRACEMALLOC",
    "PYTHONVERBOSE",
    "PYTHONWARNINGS",
)
"""These variables are meant for the program. They would slow the other process down, or stop it."""


def module_command(module: str) -> list[str]:
    """Raises OSError if there is no command for this Python."""
    if hasattr(sys, "frozen") or "__compiled__" in globals():  # the second is that of Nuitka
        raise OSError("this program is frozen, and has no command python")
    name = "python{}.{}{}".format(*sys.version_info[:2], getattr(sys, "abiflags", ""))
    installed = [f"{prefix}/bin/{name}" for prefix in (sys.exec_prefix, sys.base_exec_prefix)]
    # Where a server embeds Python, `sys.executable` is that server (uWSGI), or the first python3 on
    # the PATH (mod_wsgi), which may be another version.
    is_python = os.path.basename(sys.executable or "").lower().startswith("python")
    own = [sys.executable] if is_python else []
    is_embedded = not sys.orig_argv
    for python in installed + own if is_embedded else own + installed:
        if os.access(python, os.X_OK):
            return [python, "-P", "-m", module]
    raise OSError(f"this program runs as {sys.executable!r}, and {installed[0]} does not exist")


def module_environment() -> dict[str, str]:
    """The directories that a program has put first in ``sys.path`` come last, unless quorumlog is
    there: its ``token.py`` would replace the one of Python."""
    path = [os.path.abspath(each) for each in sys.path]
    library, own = os.path.dirname(os.__file__), os.path.abspath(f"{__file__}/../../..")
    first = path[: path.index(library)] if library in path else []
    path.sort(key=lambda each: each in first and each != own)
    kept = {name: text for name, text in os.environ.items() if name not in _DEBUGGING}
    return kept | {"PYTHONPATH": os.pathsep.join(path)}
