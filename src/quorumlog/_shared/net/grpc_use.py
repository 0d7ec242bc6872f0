"""Knows whether gRPC is in use in this process, which decides whether it works after a fork.

The threads of gRPC do not exist in a child process. That is harmless if gRPC has shut down before
the fork, which it does when its last object is deleted. Otherwise its calls would never end in the
child, and deleting the last object would wait for a missing thread.

The library registers its own objects here. But gRPC has no API that tells of the program's objects,
or of the end of its shutdown, so this module also looks for gRPC's threads by name. If a release
renames them, the registry still covers every open client and node.
"""

import gc
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Final, TypeVar
from weakref import WeakSet

from quorumlog._base.runtime.affinity import at_fork
from quorumlog.errors import WrongContext

T = TypeVar("T")

_POLLER_END_S: Final = 0.1
_SHUTDOWN_S: Final = 2.0

_NATIVE_THREADS: Final = frozenset(
    {"event_engine", "grpc_global_tim", "lifeguard", "grpc_shutdown"}
)
"""The last one holds the lock of gRPC's start, for which a forked process would wait forever."""

_objects: Final[WeakSet[object]] = WeakSet()


def registered(grpc_object: T) -> T:
    """Note a channel, server or stream of ``grpc.aio``. Even a closed one keeps gRPC in use."""
    _objects.add(grpc_object)
    return grpc_object


def is_grpc_in_use() -> bool:
    """Whether the library or the program has an object of ``grpc.aio``."""
    return bool(_objects) or _poller_thread() is not None


def check_grpc() -> None:
    """Raise WrongContext in a process that was forked while gRPC was in use."""
    if _fork.is_damaged:
        raise WrongContext(
            "gRPC was in use when this process was forked, and does not work in it: close clients "
            "and nodes before the fork, make them in the forked processes only, or start these "
            'with multiprocessing\'s "spawn" or "forkserver"'
        )


class _Fork:
    """The hooks that run around each fork."""

    def __init__(self) -> None:
        self.is_damaged = False
        self._was_in_use = False
        self._is_used_by_program = False
        self._inherited: list[object] = []

    def before(self) -> None:
        if is_grpc_in_use():
            gc.collect()  # the objects of closed clients may be in reference cycles
        poller = _poller_thread()
        if poller is not None and poller.is_alive() and not _objects:
            poller.join(_POLLER_END_S)  # another thread may be deleting the last object
        self._was_in_use = is_grpc_in_use()
        if not self._was_in_use:
            self._wait_for_shutdown()

    def _wait_for_shutdown(self) -> None:
        """Threads that outlast one wait serve the program's synchronous gRPC, which handles forks
        itself. They do not delay further forks."""
        deadline_s = time.monotonic() + _SHUTDOWN_S
        while _has_native_threads():
            if self._is_used_by_program or time.monotonic() > deadline_s:
                self._is_used_by_program = True
                return
            time.sleep(0.001)
        self._is_used_by_program = False

    def after_in_child(self) -> None:
        # A server that forks without Python's hooks has not called `before`.
        if self._was_in_use or is_grpc_in_use():
            self.is_damaged = True
            # Only the heap has the program's objects, and it omits ours after `gc.freeze`.
            self._inherited += (*_objects, *filter(_is_from_grpc, gc.get_objects()))


def _is_from_grpc(value: object) -> bool:
    return str(getattr(type(value), "__module__", "")).startswith("grpc.")


def _poller_thread() -> threading.Thread | None:
    """``grpc.aio`` has this thread for as long as it has any object."""
    return next((each for each in threading.enumerate() if "_poll_wrapper" in each.name), None)


def _has_native_threads() -> bool:
    """Python does not list the threads of gRPC's core. This finds them only on Linux."""
    with suppress(OSError):
        for thread in Path("/proc/self/task").iterdir():
            with suppress(OSError):
                if (thread / "comm").read_text().strip() in _NATIVE_THREADS:
                    return True
    return False


_fork: Final = _Fork()
at_fork(before=_fork.before, after_in_child=_fork.after_in_child)
