"""Warnings that point at the line of the program, however deep in the library they arise.

``warnings.warn`` can skip the frames of a package only from Python 3.12 on, so this module counts
them. Of the program's frame it reads the module, file and line, as ``warnings`` does. A wrong
result misplaces or omits a warning, and changes no data.
"""

import sys
import warnings
from types import FrameType


def warn_of_loss(message: str, *, may_raise: bool) -> None:
    """Warn each time, not once for a line. Without ``may_raise``, the warning is only shown even if
    warnings are errors, so that it does not replace an exception of the program."""
    entry = _entry()
    frame = entry.f_back or entry
    file, line = frame.f_code.co_filename, frame.f_lineno
    try:
        warnings.warn_explicit(message, RuntimeWarning, file, line, _module_of(frame))
    except RuntimeWarning as warning:
        if may_raise:
            raise
        warnings.showwarning(warning, RuntimeWarning, file, line)


def warn_of_clear_text(directory: str, remedy: str) -> None:
    """For a directory without keys, while the environment has those of ``quorumlog serve``."""
    warn_of_loss(
        f"{directory} is not encrypted, because QUORUMLOG_KEYS applies only to `quorumlog serve`: "
        f"{remedy}, or unset the variable",
        may_raise=False,
    )


def _entry() -> FrameType:
    """Return the frame of the library that the program has called."""
    frame = sys._getframe(1)
    while frame.f_back is not None and _module_of(frame.f_back).partition(".")[0] == "quorumlog":
        frame = frame.f_back
    return frame


def _module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))
