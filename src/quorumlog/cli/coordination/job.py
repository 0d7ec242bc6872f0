"""Runs a command in a process group of its own, as a shell runs a job.

The group lets this process stop the command together with its children. But a terminal serves only
one group. So this module also passes the terminal to the command, and takes it back.
"""

import asyncio
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from typing import Final

SUSPENDING_SIGNALS: Final = (signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU)

_LAUNCHER: Final = os.path.join(os.path.dirname(__file__), "launcher.py")
_POLL_S: Final = 0.01
_SUSPEND_INTERVAL_S: Final = 0.05
"""Without a shell, the kernel does not suspend this process, and the command stops again at once.
"""
_KILL_WAIT_S: Final = 1.0
"""SIGKILL does not end a process that waits for a device, or that belongs to another user."""

_WATCHDOG: Final = 'read -r _ || kill -s KILL -- "-$1"'
"""Kills the group if its input ends without a line, which means that this process has died.
The signal that ``launcher.py`` requests reaches only the command, and not its children."""


class Job:
    """A running command. Create it in the main thread, and call :meth:`end` in any case.

    Attributes:
        exit_code: that of the command, or 128 plus the number of the signal that ended it.
    """

    def __init__(
        self,
        command: Sequence[str],
        environment: Mapping[str, str],
        may_continue: Callable[[], bool],
    ) -> None:
        """Start ``command``. Raises OSError if it cannot be executed.

        Args:
            may_continue: is called after a suspension. If it returns False, the command stays
                suspended.
        """
        self._loop = asyncio.get_running_loop()
        self._may_continue = may_continue
        self.exit_code: asyncio.Future[int] = self._loop.create_future()
        # If the parent process has ignored this signal, the kernel discards exit codes.
        if signal.getsignal(signal.SIGCHLD) == signal.SIG_IGN:
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        self._process = _start(command, environment)
        self._group = self._process.pid
        self._resources = ExitStack()
        self._terminal: int | None = None
        with suppress(OSError):
            self._start_watchdog()
        with suppress(OSError):
            self._terminal = os.open("/dev/tty", os.O_RDWR)
            self._resources.callback(os.close, self._terminal)
        threading.Thread(target=self._wait, name="wait-for-command", daemon=True).start()
        self._offer_terminal()

    def send(self, number: int) -> bool:
        """Send a signal to all processes of the group. Returns whether there are any."""
        try:
            os.killpg(self._group, number)
        except (ProcessLookupError, PermissionError):
            return False
        return True

    async def end(self, grace_s: float) -> None:
        """End the remaining processes of the group: with SIGTERM, and after ``grace_s`` with
        SIGKILL."""
        try:
            if grace_s > 0 and self.send(signal.SIGTERM):
                self.send(signal.SIGCONT)
                deadline_s = self._loop.time() + grace_s
                # No event reports that the last process of a group has ended.
                while self.send(0) and self._loop.time() < deadline_s:  # noqa: ASYNC110
                    await asyncio.sleep(_POLL_S)
        finally:
            self.send(signal.SIGKILL)
            self._move_terminal(self._group, os.getpgrp())
            self._terminal = None
            self._resources.close()
        await asyncio.wait([self.exit_code], timeout=_KILL_WAIT_S)

    def suspend(self, *, with_own_group: bool = False) -> None:
        """Suspend the command and then this process, which renews nothing until it is continued."""
        if not self._is_running():
            return
        self.send(signal.SIGSTOP)
        self._move_terminal(self._group, os.getpgrp())
        handler = signal.signal(signal.SIGTSTP, signal.SIG_DFL)
        os.kill(0 if with_own_group else os.getpid(), signal.SIGTSTP)
        signal.signal(signal.SIGTSTP, handler)
        if self._may_continue():
            self._offer_terminal()
            self.send(signal.SIGCONT)

    def _is_running(self) -> bool:
        return not self.exit_code.done()

    def _start_watchdog(self) -> None:
        watchdog = subprocess.Popen(
            ["/bin/sh", "-c", _WATCHDOG, "watchdog", str(self._group)],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        self._resources.callback(watchdog.communicate, b"\n")

    def _wait(self) -> None:
        """Runs in a thread, because event loops do not report that a process has stopped."""
        with suppress(RuntimeError):  # the event loop is closed
            while os.WIFSTOPPED(status := os.waitpid(self._process.pid, os.WUNTRACED)[1]):
                self._loop.call_soon_threadsafe(self._on_stop, os.WSTOPSIG(status))
            code = self._process.returncode = os.waitstatus_to_exitcode(status)
            self._loop.call_soon_threadsafe(
                self.exit_code.set_result, code if code >= 0 else 128 - code
            )

    # -- the terminal --------------------------------------------------------------------------

    def _on_stop(self, number: int) -> None:
        if self._terminal is None or not self._may_continue():
            return
        if number in (signal.SIGTTIN, signal.SIGTTOU):
            self._move_terminal(os.getpgrp(), self._group)
            if self._foreground() == self._group:
                self.send(signal.SIGCONT)
            else:
                self._loop.call_later(_SUSPEND_INTERVAL_S, self._suspend_job)
        elif self._foreground() == self._group and self._is_stopped():
            self._suspend_job()  # after Ctrl-Z, which only the command has received

    def _suspend_job(self) -> None:
        self.suspend(with_own_group=True)

    def _is_stopped(self) -> bool:
        """The report of a stop may arrive after :meth:`suspend` has continued the command."""
        with suppress(OSError), open(f"/proc/{self._process.pid}/stat", "rb") as status:
            return status.read().rpartition(b")")[2].split()[0] == b"T"
        with suppress(OSError):  # macOS has no /proc
            command = ["/bin/ps", "-o", "state=", "-p", str(self._process.pid)]
            return subprocess.run(command, capture_output=True).stdout.strip().startswith(b"T")
        return True

    def _offer_terminal(self) -> None:
        """Pass the terminal on, unless a script or a pipeline may need it. In those cases, the
        command gets it at its first read."""
        if os.getpgrp() == os.getpid() and os.isatty(0) and os.isatty(1):
            self._move_terminal(os.getpgrp(), self._group)

    def _foreground(self) -> int | None:
        with suppress(OSError):
            return None if self._terminal is None else os.tcgetpgrp(self._terminal)
        return None

    def _move_terminal(self, source: int, target: int) -> None:
        """Make group ``target`` the foreground group of the terminal, if ``source`` is that now."""
        if self._terminal is None or self._foreground() != source:
            return
        # A process in the background gets SIGTTOU for this call.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTTOU])
        with suppress(OSError):
            os.tcsetpgrp(self._terminal, target)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _start(command: Sequence[str], environment: Mapping[str, str]) -> "subprocess.Popen[bytes]":
    """Return when ``command`` runs. Raises OSError."""
    reading, writing = os.pipe()
    with open(reading, "rb") as errors:
        try:
            os.set_inheritable(writing, True)
            process = subprocess.Popen(
                [sys.executable, "-IS", _LAUNCHER, str(os.getpid()), str(writing), *command],
                env=environment,
                close_fds=False,  # for redirections such as `3<file`
                process_group=0,
            )
        finally:
            os.close(writing)
        if number := errors.read():
            process.wait()
            raise OSError(int(number), os.strerror(int(number)))
    return process
