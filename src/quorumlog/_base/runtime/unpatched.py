"""Parts of the standard library as they are without monkey patching.

With ``patch_all(thread=False)``, gevent leaves the threads real. But it replaces queues, selectors
and the calls for child processes by versions that work only among the greenlets of one thread.
"""

import os
import sys
from _queue import Empty, SimpleQueue
from collections.abc import Mapping
from types import ModuleType
from typing import Any, cast

__all__ = [
    "Empty",
    "SimpleQueue",
    "close",
    "greenlet_library",
    "original",
    "spawn",
    "thread_queue",
    "waitpid",
]


def original(module: ModuleType, name: str) -> Any:
    """Return the attribute ``name`` of ``module``, as it was before gevent replaced it."""
    get_original = getattr(sys.modules.get("gevent.monkey"), "get_original", None)
    return getattr(module, name) if get_original is None else get_original(module.__name__, name)


def thread_queue() -> SimpleQueue[Any]:
    """Return a queue on which a ``Thread`` can wait. If gevent or eventlet has made that a
    greenlet, the unpatched queue would block the whole program."""
    if greenlet_library() is None:
        return SimpleQueue()
    import queue

    return cast("SimpleQueue[Any]", queue.Queue())


def greenlet_library() -> str | None:
    """Return the name of the library that has replaced the threads, if any."""
    for library, module, name, threads in (
        ("gevent", "gevent.monkey", "is_module_patched", "threading"),
        ("eventlet", "eventlet.patcher", "is_monkey_patched", "thread"),
    ):
        is_patched = getattr(sys.modules.get(module), name, None)
        if is_patched is not None and is_patched(threads):
            return library
    return None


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
