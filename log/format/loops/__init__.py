"""The loops over the bytes of records. Each exists twice (docs/design/compiled-loops.md).

``plain/`` has them in Python, which is their specification, and ``compiled/`` in Cython. Other code
imports a subject from here, and gets the compiled module if it was built::

    from quorumlog.log.format.loops import decoding
"""

import os
from contextlib import suppress
from importlib import import_module
from types import ModuleType
from typing import TYPE_CHECKING, Final

SWITCH: Final = "QUORUMLOG_NO_EXTENSIONS"
"""The environment variable that turns the compiled loops off."""

SUBJECTS: Final = ("decoding",)

if TYPE_CHECKING:
    from quorumlog.log.format.loops.plain import decoding as decoding
else:

    def __getattr__(name: str) -> ModuleType:
        if name not in SUBJECTS:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        module = globals()[name] = _load(name)
        return module


def _load(subject: str) -> ModuleType:
    if os.environ.get(SWITCH, "0") in ("", "0"):
        with suppress(ImportError):
            return import_module(f"{__name__}.compiled.{subject}")
    return import_module(f"{__name__}.plain.{subject}")
