"""Parts of the standard library as they are without monkey patching.

With ``patch_all(thread=False)``, gevent leaves the threads real. But it replaces queues, selectors
and the calls for child processes by versions that work only among the greenlets of one thread.
"""

import os
import sys
from _queue import Empty, SimpleQueue
from collections.abc import Mapping
from types import ModuleType
from typing import Any

__all__ = ["Empty", "SimpleQueue", "close", "original", "spawn", "waitpid"]


def original(module: ModuleType, name: str) -> Any:
    """Return the attribute ``name`` of ``module``, as it was before gevent replaced it."""
    get_original = getattr(sys.modules.get("gevent.monkey"), "get_original", None)
    return getattr(module, name) if get_original is None else get_original(module.__name__, name)


def close(descriptor: int) -> None:
    """As ``os.close``. gevent would keep all but regular files open until its event loop runs."""
    original(os, "close")(descriptor)


def spawn(command: list[str], environment: Mapping[str, str], **options: object) -> int:
    """As ``os.posix_spawn``."""
    pid: int = original(os, "posix_spawn")(command[0], command, environment, **options)
    return pid


def waitpid(pid: int, options: int) -> tuple[int, int]:
    result: tuple[int, int] = original(os, "waitpid")(pid, options)
    return result
