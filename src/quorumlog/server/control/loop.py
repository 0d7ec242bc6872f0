"""The common shape of all reconcilers, and the loop that runs them.

A *reconciler* compares how things are with how they should be, usually by the cluster's metadata,
and takes the next step to bring the two together. It reacts to the state and not to single events,
so a missed event or a failed step needs no special handling: the next call sees the same
difference. The controller (``control/controller.py``) runs the reconcilers of a node in these
loops, and triggers a loop when something has changed.
"""

import asyncio
from collections.abc import Callable
from typing import Final, Protocol

from quorumlog._base.runtime.idleness import Idleness
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.scheduler import Work, defer
from quorumlog.errors import InvariantViolation, QuorumlogError

_RETRY_S: Final = 0.5
_MIN_WAIT_S: Final = 1e-6
"""A reconciler subtracts the present from a due time, which can leave a rounding error. Such a wait
would not move the clock, and the reconciler would ask for it again."""

_log = get_logger(__name__)


class Reconciler(Protocol):
    """Moves one part of the cluster, or of this node, towards its desired state."""

    async def reconcile(self) -> float | None:
        """Compare the present state with the desired state, and take the next steps.

        Returns:
            The time until the next call in seconds; None: the interval of the loop.
        """
        ...


class ReconcileLoop:
    """The schedule of one reconciler: a call after each :meth:`trigger`, and periodic calls.

    Calls never overlap. All triggers that arrive during a call cause one further call.
    """

    def __init__(
        self,
        *,
        interval_s: float | None = None,
        delay_s: float = 0.0,
        idleness: Idleness | None = None,
    ) -> None:
        """
        Args:
            interval_s: the time between two calls without a trigger; None: only triggers count.
            delay_s: the time between a trigger and the call, so that one call handles several
                triggers.
            idleness: tells whether the node of a ``file:`` directory is *idle*, which means that it
                has nothing to do. During that time, only triggers count.
        """
        self._interval_s = interval_s
        self._delay_s = delay_s
        self._timeout = asyncio.timeout if idleness is None else idleness.routine_timeout
        self._triggered = asyncio.Event()
        self._next_call: asyncio.Event | None = None
        """Is set when the next call has ended, if something waits for that."""

    def trigger(self) -> None:
        """Call the reconciler soon, or once more if it is running."""
        self._triggered.set()

    async def call(self) -> None:
        """Trigger a call, and wait until it has ended. :meth:`run` must be running.

        That call begins after this one, so it sees all earlier changes. It may have failed: its
        error is not raised here.
        """
        ended = self._next_call = self._next_call or asyncio.Event()
        self.trigger()
        await ended.wait()

    async def run(self, reconciler: Reconciler) -> None:
        """Call ``reconciler`` until this task is cancelled. After an error, call it again soon.

        Raises:
            InvariantViolation: a bug, as is every exception that is no QuorumlogError or OSError.
        """
        await self.run_lazily(lambda: reconciler)

    async def run_lazily(self, create: Callable[[], Reconciler]) -> None:
        """As :meth:`run`, but ``create`` makes the reconciler when its first call is due."""
        reconciler = None
        wait_s = self._interval_s
        while True:
            try:
                async with self._timeout(wait_s):
                    await self._triggered.wait()
            except TimeoutError:
                pass
            if self._delay_s:
                await asyncio.sleep(self._delay_s)
            # One change triggers many loops, and most of them look at all partitions.
            await defer(Work.MAINTENANCE)
            # Cleared before the call, so that a change during the call causes another call.
            self._triggered.clear()
            wait_s = self._interval_s
            ended, self._next_call = self._next_call, None
            try:
                if reconciler is None:
                    reconciler = create()
                next_s = await reconciler.reconcile()
            except InvariantViolation:
                raise
            except (QuorumlogError, OSError) as error:
                name = "not created" if reconciler is None else type(reconciler).__name__
                _log.warning("reconciler_retried", reconciler=name, error=str(error))
                await asyncio.sleep(_RETRY_S)
                self._triggered.set()
            else:
                if next_s is not None:
                    wait_s = max(next_s, _MIN_WAIT_S)
            finally:
                if ended is not None:
                    ended.set()
