"""Processes the proposals and reads of a node, or forwards them to the leader, and retries them
during elections."""

import asyncio
import uuid
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import Any, Final, Protocol, TypeVar

from quorumlog._base.runtime.tasks import as_future
from quorumlog.errors import (
    Closed,
    Corrupt,
    DiskFull,
    LogFenced,
    NotLeader,
    OutcomeUnknown,
    ProtocolError,
    QuorumlogError,
    StorageError,
    Unavailable,
)
from quorumlog.log.format.batch import Draft, Kind
from quorumlog.replicated.command import UserCommand, decode_command
from quorumlog.replicated.group_machine import GroupMachine
from quorumlog.replicated.machine import DEFAULT_TIMEOUT_S
from quorumlog.replicated.messages import (
    MEMBERS,
    PROPOSE,
    READ,
    Outcome,
    Verdict,
    decode_index,
    encode_index,
)
from quorumlog.replication.replica import Replica
from quorumlog.types import Index, NodeId

T = TypeVar("T")

_RETRY_S: Final = 0.03
"""Pause between two attempts: a tenth of the default election timeout."""


class LeaderCalls(Protocol):
    """The calls with which a node reaches the leader of its Raft group."""

    async def propose(self, peer: NodeId, command: bytes) -> bytes:
        """Send a request (:mod:`quorumlog.replicated.messages`) to ``peer``, and return the
        response.

        Raises NotLeader, Unavailable (the request did not arrive), OutcomeUnknown, or the error of
        the peer.
        """
        ...


class LeaderRequests:
    """Implements the calls of :class:`~quorumlog.replicated.machine.MachineGroup`."""

    def __init__(
        self,
        *,
        node_id: NodeId,
        machine: GroupMachine,
        replica: Callable[[], Replica],
        calls: LeaderCalls,
        address_of: Callable[[NodeId], str | None],
        membership_error: Callable[[], QuorumlogError | None] = lambda: None,
        new_id: Callable[[], str] = lambda: uuid.uuid4().hex,
    ) -> None:
        """
        Args:
            replica: returns the present replica. Raises Unavailable if there is none.
            membership_error: returns an error if this node is not a member of the group.
        """
        self._node_id = node_id
        self._machine = machine
        self._replica = replica
        self._calls = calls
        self._address_of = address_of
        self._membership_error = membership_error
        self._new_id = new_id
        self._forwarded: set[asyncio.Future[Any]] = set()
        self._moved: asyncio.Future[Any] | None = None

    def leader_moved(self) -> None:
        """Stop waiting for responses of the previous leader."""
        if self._moved is not None and not self._moved.done():
            self._moved.set_result(None)

    async def close(self, grace_s: float) -> None:
        """Wait up to ``grace_s`` for responses of the leader, then end all calls. ``replica`` must
        raise Closed from now on."""
        if self._forwarded:
            await asyncio.wait(self._forwarded, timeout=grace_s)
        self.leader_moved()
        self._machine.fail_waiting(Closed("this group is closed"))

    # -- calls of the program ------------------------------------------------------------------

    async def propose(
        self,
        command: bytes,
        *,
        request_id: str | None = None,
        timeout_s: float = DEFAULT_TIMEOUT_S,
        forward: bool = True,
    ) -> bytes:
        """Implement :meth:`quorumlog.replicated.machine.MachineGroup.propose`."""
        attempts = _Attempts(asyncio.get_running_loop().time() + timeout_s)
        request_id = self._new_id() if request_id is None else request_id
        proposal = UserCommand.of(request_id, self._machine.index, command)
        while True:
            body = proposal.encode()
            outcome = await attempts.until_done(partial(self._propose_once, body, forward))
            if outcome.verdict is not Verdict.FORGOTTEN:
                return outcome.result()
            if attempts.is_in_doubt:
                raise OutcomeUnknown(
                    "the result of the first attempt is no longer stored, because too many "
                    "requests followed it"
                ) from attempts.last
            # The command was not applied by this call: this node was only far behind when it began.
            proposal = replace(proposal, since_index=outcome.index)

    async def read(self, *, timeout_s: float = DEFAULT_TIMEOUT_S) -> None:
        """Implement :meth:`quorumlog.replicated.machine.MachineGroup.read`."""
        attempts = _Attempts(asyncio.get_running_loop().time() + timeout_s)
        try:
            await attempts.until_done(self._read_once)
        except OutcomeUnknown as error:
            raise Unavailable(
                f"the read was not confirmed within {timeout_s} s: {error}"
            ) from error

    async def _propose_once(self, body: bytes, forward: bool) -> Outcome:
        replica = self._usable()
        if replica.serving:
            return await self._propose_here(body)
        leader = self._leader_of(replica)
        if not forward:
            raise _NotRetried(NotLeader(leader=self._address_of(leader)))
        return Outcome.decode(await self._forward(leader, PROPOSE + body))

    async def _read_once(self) -> None:
        replica = self._usable()
        if replica.serving:
            await replica.read_barrier()
            return
        index = decode_index(await self._forward(self._leader_of(replica), READ))
        await self._machine.wait_applied(index)

    async def _propose_here(self, body: bytes) -> Outcome:
        outcome = await self._replica().propose(Draft.of(body, kind=Kind.COMMAND))
        if not isinstance(outcome, Outcome):
            raise ProtocolError("only commands of the user are proposed this way")
        return outcome

    def _usable(self) -> Replica:
        replica = self._replica()
        failure = replica.failure
        if isinstance(failure, Corrupt):
            raise Unavailable(
                f"this replica is resyncing from its peers: {failure.damage}"
            ) from failure
        if failure is not None:
            raise LogFenced(f"this replica has stopped: {failure}") from failure
        return replica

    def _leader_of(self, replica: Replica) -> NodeId:
        leader = replica.core.leader_id
        if leader is None or leader == self._node_id:
            raise self._membership_error() or Unavailable("there is no leader now")
        return leader

    async def _forward(self, leader: NodeId, request: bytes) -> bytes:
        """Send ``request`` to ``leader``. Stop waiting if another leader is elected, because this
        one may hang."""
        if self._moved is None or self._moved.done():
            self._moved = asyncio.get_running_loop().create_future()
        moved = self._moved
        call: asyncio.Future[Any] = as_future(self._calls.propose(leader, request))
        self._forwarded.add(call)
        call.add_done_callback(self._forwarded.discard)
        try:
            await asyncio.wait((call, moved), return_when=asyncio.FIRST_COMPLETED)
            if not call.done():
                raise OutcomeUnknown("the leader changed before the previous one responded")
            return bytes(call.result())
        except DiskFull as error:
            raise Unavailable(f"the leader's disk is full: {error}") from error
        except StorageError as error:
            # Another node may soon become leader.
            raise OutcomeUnknown(f"the leader failed: {error}") from error
        finally:
            call.add_done_callback(_retrieve_exception)
            call.cancel()

    # -- requests of other nodes ---------------------------------------------------------------

    async def answer(self, request: bytes) -> bytes:
        """Process the request of another node as the leader.

        Raises:
            NotLeader, Unavailable, OutcomeUnknown, ProtocolError, StorageError.
            TimeoutError: not committed in time.
        """
        kind, body = request[:1], request[1:]
        async with asyncio.timeout(DEFAULT_TIMEOUT_S):
            if kind == PROPOSE:
                if not isinstance(decode_command(body), UserCommand):
                    raise ProtocolError("only commands of the user are proposed this way")
                return (await self._propose_here(body)).encode()
            if kind == READ:
                index: Index = await self._replica().read_barrier()
                return encode_index(index)
            if kind == MEMBERS:
                replica = self._replica()
                await replica.read_barrier()
                return replica.core.members.encode()
        raise ProtocolError(f"an unknown request: {kind!r}")


def _retrieve_exception(call: "asyncio.Future[Any]") -> None:
    """Retrieve the exception, so that asyncio does not log it: no caller waits for it any more."""
    if not call.cancelled():
        call.exception()


class _NotRetried(Exception):
    """Carries an error that must not be retried, although its type is retryable."""

    def __init__(self, error: QuorumlogError) -> None:
        self.error = error


class _Attempts:
    """The attempts of one call of the program, until its time limit."""

    def __init__(self, deadline_s: float) -> None:
        self.is_in_doubt = False
        """Whether an earlier attempt may have succeeded, or may still succeed."""
        self.last: QuorumlogError | None = None
        self._deadline_s = deadline_s

    async def until_done(self, once: Callable[[], Awaitable[T]]) -> T:
        """Repeat ``once`` until it succeeds.

        Raises:
            OutcomeUnknown: the time limit was reached, and an attempt may have succeeded.
            Unavailable: the time limit was reached, and no attempt has succeeded.
            QuorumlogError: an error that cannot be retried.
        """
        loop = asyncio.get_running_loop()
        while True:
            try:
                async with asyncio.timeout_at(self._deadline_s):
                    return await once()
            except TimeoutError:
                self.is_in_doubt = True
                self.last = OutcomeUnknown("no response in time")
            except _NotRetried as final:
                if not self.is_in_doubt:
                    raise final.error from None
                self.last = final.error
            except OutcomeUnknown as error:
                self.is_in_doubt, self.last = True, error
            except QuorumlogError as error:
                self.last = error
                if not error.retryable:
                    self._give_up(error)
            if loop.time() + _RETRY_S >= self._deadline_s:
                self._give_up(Unavailable(f"not completed in time: {self.last}"))
            await asyncio.sleep(_RETRY_S)

    def _give_up(self, error: QuorumlogError) -> None:
        if self.is_in_doubt:
            raise OutcomeUnknown(
                f"the command may have been applied, or may still be applied: {self.last}"
            ) from self.last
        raise error from self.last
