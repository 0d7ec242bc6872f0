"""Checks that an object is used in the right process, event loop and threads.

Elsewhere, most objects would block forever, because their threads do not exist or their event loop
does not run. With these checks they raise ``WrongContext`` immediately.

This module also tells all others of a fork. Python runs the hooks of :func:`at_fork` in
``os.fork``. A server such as uWSGI forks in C without them, so :func:`notice_fork` runs them later.
"""

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NoReturn, Protocol

from quorumlog._base.runtime.cpython import forget_unfinished_imports
from quorumlog._base.runtime.unpatched import greenlet_library
from quorumlog.errors import WrongContext

_forks = 0
"""The number of forks between the first process of the program and this one."""

_process_id = os.getpid()
"""The process in which the hooks for children have run last."""

_child_hooks: Final[list[Callable[[], object]]] = []


def at_fork(**hooks: Callable[[], object]) -> None:
    """Call ``os.register_at_fork``, except on Windows, which has no fork."""
    if sys.platform != "win32":
        os.register_at_fork(**hooks)
        if "after_in_child" in hooks:
            _child_hooks.append(hooks["after_in_child"])


def notice_fork() -> None:
    """Run the hooks for a child, if this process was forked without them, as uWSGI does. Their
    ``before`` has not run then."""
    if os.getpid() != _process_id:
        for hook in list(_child_hooks):
            hook()


def watch_forks_of_uwsgi() -> None:
    """Under uWSGI, make its children call :func:`notice_fork` before their first request.

    uWSGI has one hook, which other libraries replace. So this can be called again.
    """
    uwsgi = sys.modules.get("uwsgi")
    if uwsgi is not None and not isinstance(vars(uwsgi).get("post_fork_hook"), _UwsgiHook):
        vars(uwsgi)["post_fork_hook"] = _UwsgiHook(vars(uwsgi).get("post_fork_hook"))


class _UwsgiHook:
    """Notices the fork, and then calls the hook that it has replaced, which may use a client."""

    def __init__(self, replaced: Callable[[], object] | None) -> None:
        self._replaced = replaced

    def __call__(self) -> None:
        notice_fork()
        if self._replaced is not None:
            self._replaced()


def _count_fork() -> None:
    global _forks, _process_id
    _forks, _process_id = _forks + 1, os.getpid()


at_fork(after_in_child=_count_fork)
at_fork(after_in_child=forget_unfinished_imports)
watch_forks_of_uwsgi()


def forks() -> int:
    """Return a number that is greater in the child of a fork. It is faster than the process id."""
    return _forks


def exit_child(error: BaseException | None) -> NoReturn:
    """End a child that a handler has forked, as Python ends a program that raises ``error``.

    A *handler* is a function of the program that quorumlog calls, such as that of a queue.

    The child must not return into the code that has called the handler: its threads do not exist,
    and its connections are those of the parent.
    """
    code = 0 if error is None else 1
    with suppress(BaseException):
        if isinstance(error, SystemExit) and isinstance(error.code, int | None):
            code = (error.code or 0) & 0xFF
        elif error is not None:
            sys.excepthook(type(error), error, error.__traceback__)
        sys.stdout.flush()
    os._exit(code)


class EventLoop(Protocol):
    """The part of an event loop that is needed here. Embedded logs do not import ``asyncio``."""

    def is_closed(self) -> bool: ...


class Affinity:
    """The process and event loop that an object belongs to.

    They are those of its first use, so an object can be created before a fork, or before an event
    loop runs.
    """

    __slots__ = ("_forks", "_loop", "_process_id", "_subject")

    def __init__(self, subject: str) -> None:
        """``subject`` is the subject of error messages, for example ``this client``."""
        self._subject = subject
        self._forks: int | None = None
        self._process_id = 0
        self._loop: EventLoop | None = None

    @property
    def is_unusable(self) -> bool:
        """Whether the object can never be used again, after a fork or when its event loop is
        closed."""
        if self._forks is None:
            return False
        return self._forks != _forks or (self._loop is not None and self._loop.is_closed())

    @property
    def was_forked(self) -> bool:
        """Whether the object belongs to a parent of this process."""
        return self._forks not in (None, _forks)

    def check_process(self) -> None:
        """Raise WrongContext unless the object can be used in this process."""
        notice_fork()
        if self._forks != _forks or sys.is_finalizing():
            self._enter_process()

    def check_loop(self, loop: EventLoop) -> None:
        """Raise WrongContext unless the object can be used in this process and in ``loop``."""
        if self._loop is loop and self._forks == _forks and not sys.is_finalizing():
            return
        self._enter_process()
        if self._loop is None:
            self._loop = loop
        elif self._loop is not loop:
            raise WrongContext(
                f"{self._subject} belongs to another event loop, the one that it was first used "
                "in: do everything in one asyncio.run(), or make a new one in each event loop"
            )

    def _enter_process(self) -> None:
        """At the first use, bind the object to this process. Later, raise in a child of it."""
        check_threads(self._subject)
        if self._forks is None:
            self._forks, self._process_id = _forks, os.getpid()
        elif self._forks != _forks:
            raise WrongContext(
                f"{self._subject} was in use in process {self._process_id} before process "
                f"{os.getpid()} was forked from it: close it before the fork, and make a new one "
                "after the fork"
            )


def check_running(subject: str) -> None:
    """Raise WrongContext during shutdown, when neither threads nor imports work."""
    if sys.is_finalizing():
        raise WrongContext(
            f"{subject} cannot be used while the interpreter shuts down, as its threads do not "
            "run any more: use and close it before the program exits, not in __del__"
        )


def check_threads(subject: str) -> None:
    """Raise WrongContext if threads do not run, as during shutdown or with gevent."""
    check_running(subject)
    if library := greenlet_library():
        raise WrongContext(
            f"{subject} needs real threads, and {library} has replaced them: "
            f"run it in a process without {library}'s monkey patching (gunicorn: "
            "--worker-class gthread, Celery: --pool prefork or threads)"
        )
