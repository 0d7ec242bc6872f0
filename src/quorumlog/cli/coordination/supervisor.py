"""Runs a command only while a lock is held, for ``quorumlog lock`` and ``quorumlog elect``."""

import asyncio
import signal
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Final

from quorumlog._base.runtime.tasks import as_future
from quorumlog.cli.connect import CliContext
from quorumlog.cli.coordination.job import SUSPENDING_SIGNALS, Job
from quorumlog.cli.output import print_error

if TYPE_CHECKING:
    from quorumlog.coordination import AsyncHeldLock

TOKEN_VARIABLE: Final = "QUORUMLOG_FENCING_TOKEN"

NOT_EXECUTABLE: Final = 126
NOT_FOUND: Final = 127

_ENDING_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGQUIT)
_OTHER_SIGNALS: Final = (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, signal.SIGALRM)
"""Servers use these to reload their settings, for example, and continue to run."""

_GRACE: Final = 0.8
"""The part of the lease's remaining time that a command has between SIGTERM and SIGKILL."""
_CHILDREN_GRACE_S: Final = 2.0
"""The same for the processes that a command leaves behind, while the lock is still held."""


class Supervisor:
    """Handles the signals of this process: it forwards them to the command while that runs.

    Attributes:
        is_ending: the command has got a signal that asks it to end.
    """

    def __init__(self, context: CliContext, command: Sequence[str]) -> None:
        self.is_ending = False
        self._context = context
        self._command = command
        self._job: Job | None = None
        self._interruption = 0

    async def supervise(self, work: Callable[[], Awaitable[int]]) -> int:
        """Return the exit code that ``work`` returns. A signal N that arrives while no command runs
        cancels ``work``, and gives 128 + N."""
        loop = asyncio.get_running_loop()
        task = as_future(work())
        numbers = [
            number
            for number in (*_ENDING_SIGNALS, *_OTHER_SIGNALS, signal.SIGWINCH)
            if signal.getsignal(number) != signal.SIG_IGN  # as with `nohup`
        ]
        for number in numbers:
            loop.add_signal_handler(number, self._on_signal, number, task)
        try:
            return await task
        except asyncio.CancelledError:
            if not self._interruption:
                raise
            return 128 + self._interruption
        finally:
            for number in numbers:
                loop.remove_signal_handler(number)

    def _on_signal(self, number: int, task: "asyncio.Future[int]") -> None:
        if self._job is not None:
            self.is_ending |= number in _ENDING_SIGNALS
            self._job.send(number)
        elif number != signal.SIGWINCH:
            self._interruption = number
            task.cancel()

    async def run(self, held: "AsyncHeldLock") -> int:
        """Run the command, release the lock, and return the exit code of the command.

        Raises:
            LockLost: no process of the command runs any more.
        """
        loop = asyncio.get_running_loop()
        environment = {**self._context.environment, TOKEN_VARIABLE: str(held.token)}
        async with held:
            try:
                job = self._job = Job(self._command, environment, lambda: held.is_valid)
            except OSError as error:
                message = f"the command {self._command[0]!r} cannot be run: {error.strerror}"
                print_error(message, "OS_ERROR", {}, self._context.json)
                return NOT_FOUND if isinstance(error, FileNotFoundError) else NOT_EXECUTABLE
            suspending = [n for n in SUSPENDING_SIGNALS if signal.getsignal(n) == signal.SIG_DFL]
            try:
                for number in suspending:
                    loop.add_signal_handler(number, job.suspend)
                lost = loop.create_future()
                held.on_loss(lambda: lost.set_result(None))
                await asyncio.wait([job.exit_code, lost], return_when=asyncio.FIRST_COMPLETED)
            finally:
                grace_s = held.remaining_s * _GRACE
                await job.end(min(grace_s, _CHILDREN_GRACE_S) if held.is_valid else grace_s)
                self._job = None
                for number in suspending:
                    loop.remove_signal_handler(number)
        return job.exit_code.result()
