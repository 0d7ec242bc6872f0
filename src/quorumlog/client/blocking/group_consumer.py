"""What a synchronous consumer needs in a group: its transactions, and its calls of the member.

The ``Member`` runs in the client's background event loop. The program's thread goes there for a
``step`` when the cursor is empty, and at short intervals. If the step returns a rebalance, the
callback runs in the program's thread.
"""

import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Self

from quorumlog._base.runtime import callables
from quorumlog._base.runtime.background_loop import BackgroundLoop
from quorumlog.client.consuming.consumed import Finished
from quorumlog.client.groups.consumer import GroupMode, failure_as_warning
from quorumlog.client.groups.member import Member, Rebalance
from quorumlog.client.groups.models import TopicPartition
from quorumlog.client.groups.outputs import Outputs
from quorumlog.errors import Closed, InvalidArgument, QuorumlogError


class GroupTransaction(Outputs):
    """Outputs that are committed together with the positions of a consumer, or not at all.
    ``transaction`` of a member of a group returns it. Choose it to process each record exactly
    once.

    ``with`` commits at the end of the block. ``AsyncGroupTransaction`` describes the failures.
    """

    def __init__(
        self, member: Member[Any], records: Finished | None, background: BackgroundLoop
    ) -> None:
        """Use ``consumer.transaction``."""
        super().__init__(member, records)
        self._background = background

    def __enter__(self) -> Self:
        self._note_open()
        return self

    def __exit__(self, kind: type[BaseException] | None, *error: Any) -> None:
        self._background.run(self._end(kind, error[0] if error else None))

    def commit(self) -> dict[TopicPartition, int]:
        """Write the outputs, and the positions after the records that this is for.

        After any error, the consumer continues at the positions that the group has. So the program
        can just continue to read, and each output is written once.

        Raises:
            AssignmentLost, UnknownTopic, InvalidArgument: nothing was written.
            OutcomeUnknown: no answer within the time limit. All or nothing was written.
        """
        self._note_open()
        return self._background.run(self._commit())

    def abort(self) -> None:
        """Write nothing. A loop continues at the positions that the group has. In ``work``, the
        call of the handler fails.
        """
        self._note_open()
        self._background.run(self._abort())

    def _note_open(self) -> None:
        if not self._is_done:
            self._member.note_transaction_opened()


class GroupCalls:
    """The ``_ModeCalls`` of a ``Consumer`` with a group."""

    def __init__(self, mode: GroupMode[Any], background: BackgroundLoop) -> None:
        if any(map(callables.is_async, mode.callbacks)):
            raise InvalidArgument(
                "a callback must be a function without `async`: use `AsyncClient`"
            )
        self._mode = mode
        self._member = mode.member
        self._background = background
        self._closing = threading.RLock()
        """A second close must not end the membership during the callback of the first."""

    def begin_loop(self) -> None:
        self._member.require_step()  # which notes who reads now

    def begin_work(self, concurrency: int) -> None:
        # Handlers that compute would delay the renewals, so a second process must be ready.
        if (renewer := self._member.services.tables.renewer) is not None:
            self._background.run(renewer.prepare(concurrency))
        self._mode.note_reader(threading.current_thread())  # `close` calls back in it

    def fill(self, timeout_s: float | None, max_records: int) -> bool | None:
        member, run = self._member, self._background.run
        self._mode.note_read(threading.current_thread())
        # If this call is interrupted, its step may run later. It must not find a new record that
        # it would count as processed.
        member.cursor.clear()
        while isinstance(ready := run(member.step(timeout_s, max_records)), Rebalance):
            self._call(ready)
            run(member.finish(ready))
        return ready

    def _call(self, rebalance: Rebalance) -> None:
        callables.ran(f"on_{rebalance.kind}", self._mode.callbacks.call(rebalance))

    def await_assignment(self) -> None:
        if self._member.awaits_assignment:
            self._background.run(self._mode.find_partitions())

    def position(self, position: Callable[[], int]) -> int:
        self.await_assignment()
        return self._background.call(position)

    def pause(self, pause: Callable[[], None]) -> None:
        self._background.call(pause)

    def close(self) -> None:
        thread = threading.current_thread()
        has_revoked = False
        with self._closing:
            try:
                if self._mode.last_reader is thread:
                    has_revoked = self._revoke(thread)
                elif self._member.needs_on_revoked:
                    # The callback may need the reader's thread, as an SQLite connection does.
                    with failure_as_warning():
                        has_revoked = self._revoke(thread)
            finally:
                self._close(has_revoked=has_revoked)

    def close_after(self, kind: type[BaseException]) -> None:
        if self._mode.ends_between_records(kind):
            with failure_as_warning():
                self.close()
        else:
            with suppress(QuorumlogError):
                self._close(has_revoked=False)

    def _revoke(self, thread: threading.Thread) -> bool:
        """Call the last callback if that is safe. Returns whether it was called."""
        last = None
        if self._mode.may_call_back(thread):
            with suppress(Closed):
                last = self._background.call(self._member.last_rebalance)
        if last is not None:
            self._call(last)
        return last is not None

    def _close(self, *, has_revoked: bool) -> None:
        with suppress(Closed):
            self._background.run(self._member.close(has_revoked=has_revoked))
