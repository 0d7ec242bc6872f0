"""A group in memory, for the tests of programs that use ``Replicated``."""

from types import TracebackType
from typing import Self

from quorumlog.client.arguments import checks_arguments
from quorumlog.errors import Closed, OutcomeUnknown, Unavailable
from quorumlog.log.format.batch import Draft, Kind
from quorumlog.replicated.command import UserCommand
from quorumlog.replicated.group_machine import GroupMachine
from quorumlog.replicated.machine import DEFAULT_TIMEOUT_S, Machine
from quorumlog.replicated.messages import Outcome

_TERM = 1


@checks_arguments
class InMemoryGroup:
    """A stand-in for ``Replicated`` in the tests of a state machine, without disk, network or
    clock.

    Commands are encoded, checked and deduplicated as in a real group. They get the timestamp
    ``now_ms``, which a test can change.
    """

    def __init__(self, machine: Machine) -> None:
        self.now_ms = 0
        self._machine = GroupMachine(machine, "memory")
        self._stamped_ms = 0
        self._generated_ids = 0
        self._answer_lost = False
        self._available = True
        self._closed = False

    @property
    def machine(self) -> Machine:
        return self._machine.machine

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._closed = True

    async def propose(
        self,
        command: bytes,
        *,
        request_id: str | None = None,
        timeout_s: float = DEFAULT_TIMEOUT_S,
        forward: bool = True,
    ) -> bytes:
        """Apply ``command`` and return its result, as
        :meth:`quorumlog.replicated.machine.MachineGroup.propose` does."""
        self._check()
        if request_id is None:
            self._generated_ids += 1
            request_id = f"generated {self._generated_ids}"
        machine = self._machine
        body = UserCommand.of(request_id, machine.index, command).encode()
        self._stamped_ms = max(self._stamped_ms, self.now_ms)
        draft = Draft.of(body, kind=Kind.COMMAND)
        outcome = machine.apply(draft.stamp(machine.index + 1, _TERM, 0, self._stamped_ms))
        if self._answer_lost:
            self._answer_lost = False
            raise OutcomeUnknown("the answer was lost on request")
        if not isinstance(outcome, Outcome):
            raise OutcomeUnknown("the command has no outcome")
        return outcome.result()

    async def read(self, *, timeout_s: float = DEFAULT_TIMEOUT_S) -> None:
        """Check that the group is available, as ``MachineGroup.read`` does."""
        self._check()

    # -- simulated failures --------------------------------------------------------------------

    def lose_next_answer(self) -> None:
        """Apply the next command, but raise OutcomeUnknown instead of returning its result."""
        self._answer_lost = True

    def set_available(self, available: bool) -> None:
        """Set whether there is a leader. Without one, all calls raise Unavailable and change
        nothing."""
        self._available = available

    def restart(self, machine: Machine) -> None:
        """Replace the machine with a new one, and restore the present snapshot in it."""
        state = self._machine.snapshot()
        self._machine = GroupMachine(machine, "memory")
        self._machine.restore(state)

    def _check(self) -> None:
        if self._closed:
            raise Closed("this group is closed")
        if not self._available:
            raise Unavailable("there is no leader, on request")
