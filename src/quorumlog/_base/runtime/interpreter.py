"""Runs a module of quorumlog in another process, with the Python and the packages of this one.

The library starts processes of its own, such as the node of a shared directory. ``sys.executable``
is not enough for that: a program may be frozen, be embedded in a web server, or have changed
``sys.path``.
"""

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


def is_installed(module: str) -> bool:
    """Whether this Python can import ``module``. This imports only the package that contains it."""
    from importlib.util import find_spec

    try:
        return find_spec(module) is not None
    except (ImportError, ValueError):  # its package is missing too, or it has no spec
        return False


def module_command(module: str) -> list[str]:
    """Return the command that runs ``module``. Raises OSError if there is no command for this
    Python."""
    if hasattr(sys, "frozen") or "__compiled__" in globals():  # the second is that of Nuitka
        raise OSError("this program is frozen, and has no command python")
    name = "python{}.{}{}".format(*sys.version_info[:2], getattr(sys, "abiflags", ""))
    installed = [f"{prefix}/bin/{name}" for prefix in (sys.exec_prefix, sys.base_exec_prefix)]
    # Where a server embeds Python, `sys.executable` is that server (uWSGI), or the first python3 on
    # the PATH (mod_wsgi), which may be another version.
    is_python = os.path.basename(sys.executable or "").lower().startswith("python")
    own = [sys.executable] if is_python else []
    is_embedded = not sys.orig_argv
    candidates = installed + own if is_embedded else own + installed
    for python in candidates:
        if os.access(python, os.X_OK):
            return [python, "-P", "-m", module]
    raise OSError(f"this program runs as {sys.executable!r}, and {installed[0]} does not exist")


def module_environment() -> dict[str, str]:
    """Return the environment for that command, with the ``sys.path`` of this process.

    The directories that the program has put before the standard library come last, because a
    ``token.py`` of the program would replace the one of Python. The directory that has quorumlog
    keeps its place.
    """
    path = [os.path.abspath(directory) for directory in sys.path]
    library = os.path.dirname(os.__file__)
    with_quorumlog = os.path.abspath(f"{__file__}/../../../..")
    before_library = path[: path.index(library)] if library in path else []
    path.sort(key=lambda directory: directory in before_library and directory != with_quorumlog)
    kept = {name: text for name, text in os.environ.items() if name not in _DEBUGGING}
    return kept | {"PYTHONPATH": os.pathsep.join(path)}
