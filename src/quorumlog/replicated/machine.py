"""The interfaces of a replicated state machine: ``Machine``, which a program implements, and
``MachineGroup``, which it uses."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, Protocol

MAX_COMMAND_BYTES: Final = 1024 * 1024
"""Maximum size of a command."""

MAX_RESULT_BYTES: Final = 1024 * 1024
"""Maximum size of a result. A larger one is a bug of the machine, like an error in ``apply``."""


@dataclass(frozen=True, slots=True)
class Command:
    """What ``Machine.apply`` gets for each ``propose``. All replicas get it with the same values.

    ``index`` is its position in the log of the group, which increases with gaps. ``timestamp_ms``
    is the time at which the leader received it, in milliseconds since the Unix epoch. It never
    decreases. Use it instead of the clock.
    """

    body: bytes
    index: int
    timestamp_ms: int


class Machine(Protocol):
    """A deterministic state machine. Write a class with these methods, and pass an instance to
    ``Replicated``.

    Its methods are called in the event loop of the program. A slow call delays heartbeats, and may
    cause an election: the default election timeout is 0.3 s.

    The state must depend on the commands alone. Do not use the clock (use
    ``Command.timestamp_ms``), random numbers, the environment, the order of a set, or floats that
    libraries may round differently.
    """

    def apply(self, command: Command) -> bytes:
        """Apply one committed command. ``propose`` returns the result, on the node that called it.

        Raises:
            Refused: the command is refused, and ``propose`` raises this error. Like a result, it
                must be the same on every replica, and so must the state.
            Any other exception is a bug, and stops this replica before the command is applied.
        """
        ...

    def snapshot(self) -> bytes | Iterable[bytes]:
        """Return the whole state. Replicas with the same state should return the same bytes.

        For a large state, return an iterable of parts, for example a generator. Between the parts,
        the event loop does other work and applies further commands. So copy everything that
        ``apply`` changes before the first ``yield``: until then, no other command is applied. Parts
        of about 64 KiB are best.
        """
        ...

    def restore(self, snapshot: bytes) -> None:
        """Replace the present state with that of ``snapshot``.

        This is called at the start, and if this node was so far behind that it gets the snapshot of
        another node. An exception stops this replica.
        """
        ...


DEFAULT_TIMEOUT_S: Final = 10.0


class MachineGroup(Protocol):
    """The calls of a replicated state machine, for type annotations. This is not a consumer group:
    ``client.group`` returns a ``Group`` or an ``AsyncGroup``.

    :class:`~quorumlog.replicated.replicated.Replicated` implements them, and for tests
    :class:`~quorumlog.replicated.in_memory.InMemoryGroup`.
    """

    async def propose(
        self,
        command: bytes,
        *,
        request_id: str | None = None,
        timeout_s: float = DEFAULT_TIMEOUT_S,
        forward: bool = True,
    ) -> bytes:
        """Apply ``command`` on all replicas, and return the result of ``apply``.

        When this returns, the command is on the disks of a majority, and the leader has applied it.
        It is applied exactly once, even if it is retried during an election.

        Args:
            request_id: 1 to 64 bytes of UTF-8. If an earlier command had the same id, this one is
                not applied, and the earlier result is returned. None: a random id.
            timeout_s: time limit, with retries.
            forward: forward the command to the leader. If False, this node must be the leader.

        Raises:
            Refused: the machine refused the command. A repeated ``request_id`` raises it again.
            OutcomeUnknown: the command may have been applied, or may still be applied. It is safe
                to repeat it only with the same ``request_id``.
            NotLeader: ``forward`` is False and another node leads. The error has its address.
            Unavailable: there was no leader within the time limit. The command is not applied.
            InvalidArgument: the command exceeds a limit.
            LogFenced: this replica has stopped.
            Closed.
        """
        ...

    async def read(self, *, timeout_s: float = DEFAULT_TIMEOUT_S) -> None:
        """Wait until the machine of this node has all commands that were acknowledged on any node
        before this call.

        Read the state before the next ``await``: this read is linearizable.

        Raises:
            Unavailable: not confirmed within the time limit, for example without a majority.
            LogFenced, Closed.
        """
        ...
