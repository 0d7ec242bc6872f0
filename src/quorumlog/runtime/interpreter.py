"""Runs a module of quorumlog in another process, with the Python and the packages of this one."""

import os
import sys


def module_command(module: str) -> list[str]:
    """Raises OSError if there is no command for this Python."""
    # In uWSGI or a frozen program, `sys.executable` would start the program a second time.
    installed = "{}/bin/python{}.{}".format(sys.exec_prefix, *sys.version_info)
    for python in () if hasattr(sys, "frozen") else (sys.executable or "", installed):
        if os.path.basename(python).lower().startswith("python") and os.access(python, os.X_OK):
            return [python, "-P", "-m", module]
    raise OSError(f"it needs the command python, and this program runs as {sys.executable!r}")


def module_environment() -> dict[str, str]:
    """The directories that a program has put first in ``sys.path`` come last, unless quorumlog is
    there: its ``token.py`` would replace the one of Python."""
    path = [os.path.abspath(each) for each in sys.path]
    library, own = os.path.dirname(os.__file__), os.path.abspath(f"{__file__}/../../..")
    first = path[: path.index(library)] if library in path else []
    path.sort(key=lambda each: each in first and each != own)
    return os.environ | {"PYTHONPATH": os.pathsep.join(path)}
