"""Adapts the state machine of the user to a Raft group.

The replica applies committed batches to a :class:`GroupMachine`, which passes their commands to the
user's ``Machine``. It adds two things that are part of the replicated state:

- A command is applied once, even if a node proposes it again after a timeout. For that, the results
  of recent commands are stored by their request id. If the result of an earlier attempt may have
  been dropped already, the command is not applied, and its verdict is FORGOTTEN.
- A TRIM command says up to which batch the members may delete their logs.
"""

import asyncio
import heapq
import inspect
import time
from collections.abc import Callable, Iterator
from itertools import chain, count
from typing import Final

from quorumlog._base.runtime import callables
from quorumlog._base.runtime.logger import error_text, get_logger
from quorumlog.errors import ConfigError, Corrupt, InvalidArgument, InvariantViolation, Refused
from quorumlog.log.format.batch import Batch, BatchHeader, Kind
from quorumlog.replicated.command import TrimCommand, UserCommand, decode_command
from quorumlog.replicated.machine import MAX_RESULT_BYTES, Command, Machine
from quorumlog.replicated.messages import Outcome, Verdict
from quorumlog.replicated.state import StoredResults, decode_state, encode_head
from quorumlog.replication.state_machine import LogStart
from quorumlog.types import Index, Offset

_log = get_logger(__name__)

_LONG_S: Final = 0.15
"""A call of the user's machine that takes longer is logged. Half of the default election
timeout."""


class GroupMachine:
    """The :class:`quorumlog.replication.state_machine.StateMachine` around the machine of a user.

    Any exception of the user's machine becomes an InvariantViolation, which stops the replica. So
    it cannot be mistaken for an error of the disk or of a peer.
    """

    def __init__(self, machine: Machine, directory: str) -> None:
        """``directory`` is that of the group's log, for errors. Raises ConfigError if a method of
        ``machine`` would not run."""
        # Otherwise each replica would stop at the first command, or lose its state at a restart.
        for name in ("apply", "restore"):
            method = getattr(machine, name, None)
            if method is not None:
                callables.check_plain(f"{name}() of the state machine", method)
        snapshot = getattr(machine, "snapshot", None)
        if callables.is_async(snapshot) or inspect.isasyncgenfunction(snapshot):
            raise ConfigError("snapshot() of the state machine must be a function without `async`")
        self.machine = machine
        self.index = Index(0)
        """The index of the last applied batch."""
        self._directory = directory
        self._free_index = Index(0)
        self._results = StoredResults()
        self._waiting: list[tuple[Index, int, asyncio.Future[None]]] = []
        """A heap of the calls of ``wait_applied``, by index. The number in the middle is unique, so
        that the heap never compares futures."""
        self._numbers = count()

    # -- StateMachine --------------------------------------------------------------------------

    def apply(self, batch: Batch) -> Outcome | None:
        """Apply a batch. Returns the outcome of a command of the user, and None for other batches.

        Raises:
            Corrupt: the log begins with this batch, and there is no valid snapshot of the state
                before it. The replica then resyncs from its peers.
            InvariantViolation, ProtocolError.
        """
        header = batch.header
        if header.index != self.index + 1:
            raise Corrupt(
                self._directory,
                0,
                f"a saved state for the log's begin, or batch {self.index + 1}",
                f"batch {header.index}",
            )
        outcome = self._apply_command(batch) if header.kind is Kind.COMMAND else None
        self._advance(header.index)
        return outcome

    def _apply_command(self, batch: Batch) -> Outcome | None:
        command = decode_command(batch.body)
        if isinstance(command, TrimCommand):
            before = Index(batch.header.index - 1)
            self._free_index = max(self._free_index, min(command.free_index, before))
            return None
        known = self._results.find(command.request_id)
        if known is not None:
            return known
        if self._results.may_have_dropped(command.since_index):
            return Outcome(Verdict.FORGOTTEN, batch.header.index, b"")
        outcome = self._apply_to_machine(command, batch.header)
        self._results.add(command.request_id, outcome)
        return outcome

    def _apply_to_machine(self, command: UserCommand, header: BatchHeader) -> Outcome:
        request = Command(command.body, header.index, header.timestamp_ms)
        try:
            result = self.machine.apply(request)
        except Refused as refusal:
            return Outcome(Verdict.REFUSED, header.index, str(refusal).encode()[:MAX_RESULT_BYTES])
        except Exception as error:
            raise _failed(f"apply() of command {header.index}", error) from error
        if not isinstance(result, bytes) or len(result) > MAX_RESULT_BYTES:
            raise InvariantViolation(
                f"apply() of command {header.index} must return at most {MAX_RESULT_BYTES} bytes "
                f"or raise Refused, but returned {_kind(result)}"
            )
        return Outcome(Verdict.DONE, header.index, result)

    @property
    def needs_saved_state(self) -> bool:
        return True

    @property
    def log_start(self) -> LogStart:
        """The log has no records. TRIM commands allow the deletion of batches."""
        return LogStart(Offset(0), self._free_index)

    def snapshot(self) -> bytes:
        return b"".join(self.snapshot_parts())

    def snapshot_parts(self) -> Iterator[bytes]:
        """Implement :class:`~quorumlog.replication.state_machine.PartwiseSnapshot`."""
        head = encode_head(self.index, self._free_index, self._results)
        parts = _parts_of(self.machine)
        began_s = time.perf_counter()
        # Run a generator until its first part, before any other command is applied.
        first = next(parts, b"")
        took_s = time.perf_counter() - began_s
        if took_s > _LONG_S:
            _log.warning(
                "snapshot_took_long",
                took_s=round(took_s, 3),
                hint="this node sent no heartbeats during the call: make snapshot() a generator "
                "that yields the state in parts",
            )
        return chain((head, first), parts)

    def restore(self, snapshot: bytes) -> None:
        """Replace the state. Raises ProtocolError, and changes nothing, if ``snapshot`` is not
        valid."""
        state = decode_state(snapshot)
        try:
            restore: Callable[[bytes], object] = self.machine.restore
            callables.ran("it", restore(state.machine))
        except Exception as error:
            raise _failed(f"restore() of the state at {state.index}", error) from error
        self._free_index = state.free_index
        self._results = state.results
        self._advance(state.index)

    def appended(self, header: BatchHeader) -> None:
        """Does nothing: the state depends only on committed batches."""

    def leadership_lost(self) -> None:
        """Does nothing: the state depends only on committed batches."""

    # -- waiting -------------------------------------------------------------------------------

    async def wait_applied(self, index: Index) -> None:
        """Wait until this node has applied the log up to ``index``."""
        if index > self.index:
            reached: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            heapq.heappush(self._waiting, (index, next(self._numbers), reached))
            await reached

    def fail_waiting(self, error: Exception) -> None:
        """Raise ``error`` in all calls of :meth:`wait_applied`: this replica has stopped."""
        for _, _, reached in self._waiting:
            if not reached.done():
                reached.set_exception(error)
        self._waiting.clear()

    def _advance(self, index: Index) -> None:
        self.index = index
        while self._waiting and self._waiting[0][0] <= index:
            _, _, reached = heapq.heappop(self._waiting)
            if not reached.done():
                reached.set_result(None)


def _parts_of(machine: Machine) -> Iterator[bytes]:
    """Iterate over the checked parts of ``machine.snapshot()``."""
    try:
        snapshot = machine.snapshot()
        for part in (snapshot,) if isinstance(snapshot, bytes) else snapshot:
            if not isinstance(part, bytes):
                raise InvalidArgument(
                    f"it must return bytes or an iterable of bytes, not {_kind(part)}"
                )
            yield part
    except Exception as error:
        raise _failed("snapshot()", error) from error


def _kind(result: object) -> str:
    """Describe ``result`` without its content."""
    return f"{len(result)} bytes" if isinstance(result, bytes) else type(result).__name__


def _failed(what: str, error: Exception) -> InvariantViolation:
    """Return the error for an exception of the user's machine. This text is logged, so it does not
    include that of ``error``, which may quote the command."""
    return InvariantViolation(
        f"the state machine failed in {what}: {error_text(error)}; this replica stops, and so "
        "does each other replica that reaches this point: fix the state machine, then restart "
        "the nodes"
    )
