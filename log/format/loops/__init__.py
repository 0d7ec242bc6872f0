"""The loops over the bytes of records. Each exists twice (docs/design/compiled-loops.md).

``plain/`` has them in Python, which is their specification, and ``compiled/`` in Cython. Other code
imports a subject from here, and gets the compiled module if it was built::

    from quorumlog.log.format.loops import decoding
"""

import os
from functools import cache
from importlib import import_module
from importlib.machinery import EXTENSION_SUFFIXES
from types import ModuleType
from typing import TYPE_CHECKING, Final

from quorumlog._base.runtime.cpython import is_subinterpreter
from quorumlog._base.runtime.system import NO_EXTENSIONS

SUBJECTS: Final = (
    "decoding",
    "encoding",
    "from_kafka",
    "key_index",
    "loads",
    "runs",
    "scanning",
    "to_kafka",
)

# PyInstaller also finds the twins through these imports.
if TYPE_CHECKING:
    from quorumlog.log.format.loops.plain import decoding as decoding
    from quorumlog.log.format.loops.plain import encoding as encoding
    from quorumlog.log.format.loops.plain import from_kafka as from_kafka
    from quorumlog.log.format.loops.plain import key_index as key_index
    from quorumlog.log.format.loops.plain import loads as loads
    from quorumlog.log.format.loops.plain import runs as runs
    from quorumlog.log.format.loops.plain import scanning as scanning
    from quorumlog.log.format.loops.plain import to_kafka as to_kafka
else:

    def __getattr__(name: str) -> ModuleType:
        if name not in SUBJECTS:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        module = globals()[name] = _load(name)
        return module


def in_use() -> str:
    """Return ``compiled``, or ``plain`` with the reason in parentheses. It imports the subjects."""
    for subject in SUBJECTS:
        _load(subject)
    reason = _obstacle() or next(iter(_import_errors), "")
    return f"plain ({reason})" if reason else "compiled"


def import_all() -> None:
    """A compiled loop would import its twin only at the first unusual input."""
    for subject in SUBJECTS:
        _load(subject)
        import_module(f"{__name__}.plain.{subject}")


_import_errors: Final[list[str]] = []


@cache
def _load(subject: str) -> ModuleType:
    if not _obstacle():
        try:
            return import_module(f"{__name__}.compiled.{subject}")
        except ImportError as error:  # for example, the file was built for another C library
            _import_errors.append(f"{subject} cannot be imported: {error}")
    return import_module(f"{__name__}.plain.{subject}")


@cache
def _obstacle() -> str:
    """Return why this process uses no compiled loop, or an empty string."""
    if os.environ.get(NO_EXTENSIONS, "") not in ("", "0"):
        return f"{NO_EXTENSIONS} is set"
    if is_subinterpreter():
        return "in a subinterpreter"  # only one interpreter of a process can import a module
    return _flaw_of_build(os.path.join(__path__[0], "compiled"))


def _flaw_of_build(directory: str) -> str:
    """Only a checkout has sources beside the modules, and a pull may have changed them."""
    try:
        with os.scandir(directory) as entries:
            times_ns = {entry.name: entry.stat().st_mtime_ns for entry in entries}
    except OSError:  # a frozen program, or a zip file
        times_ns = {}
    included_ns = [time_ns for name, time_ns in times_ns.items() if name.endswith(".pxi")]
    for subject in SUBJECTS:
        built_ns = times_ns.get(subject + EXTENSION_SUFFIXES[0]) if EXTENSION_SUFFIXES else None
        if built_ns is None:
            return "not compiled"
        if built_ns < max([times_ns.get(f"{subject}.pyx", 0), *included_ns]):
            return "the compiled ones are outdated: run `make setup`"
    return ""
