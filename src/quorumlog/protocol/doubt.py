"""Decides what a write may report after an attempt with an unknown outcome.

The rule: a call reports a definite failure only if none of its attempts has taken effect, and none
can. Otherwise it raises ``OutcomeUnknown``. Clients and forwarding nodes both follow it.

A ``Doubt`` follows one write through its attempts. Leader epochs can remove the doubt: an attempt
is valid only in the epoch that it names, and a later attempt can end that epoch. The leader then
either has the earlier attempt in its log, or will never carry it out. ``KnownEpochs`` does this.

A *leader epoch* is a Raft term, or a part of one, and each caller has its own. An attempt with
``ends_epoch`` makes the leader begin the next epoch, and is carried out in that one. Earlier
attempts are then *fenced*: the leader refuses them if they still arrive.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from random import SystemRandom
from types import TracebackType
from typing import Any, Final, NamedTuple, Self, TypeVar

from quorumlog._base.runtime.calling_thread import client_time_s
from quorumlog.errors import (
    Closed,
    DiskFull,
    InvariantViolation,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    QuorumlogError,
    StorageError,
    Unavailable,
)

R = TypeVar("R")

EPOCH_AGE_S: Final = 60.0
"""An older epoch is not used, because its offset may be before what a new leader remembers."""

_MAX_PARTITIONS: Final = 10_000
_EPOCH_TRIES: Final = 3
"""A request with a stale epoch has no effect, and its response tells the present one. It is sent at
most this number of times in one attempt."""


def had_no_effect(error: BaseException) -> bool:
    """Whether the attempt that ended with ``error`` has changed nothing, and never will.

    After a broken connection, a node that stopped, a lost leadership, a disk error or a
    cancellation, it may have succeeded.
    """
    if isinstance(error, NotLeader | Overloaded | DiskFull):
        return True
    if isinstance(error, QuorumlogError) and error._prevents_connection:
        return True
    if isinstance(error, Unavailable):
        return error.is_definite or error.is_tls_failure
    return isinstance(error, QuorumlogError) and not isinstance(
        error, OutcomeUnknown | StorageError | Closed | InvariantViolation
    )


def not_sent(message: str) -> Unavailable:
    """The error for an attempt whose request has not left the caller."""
    error = Unavailable(message)
    error.is_definite = True
    return error


def unserved_write(doubtful: str, error: Unavailable) -> QuorumlogError:
    """The error for an append or a table write that no leader has taken in time. ``doubtful`` is
    the message of OutcomeUnknown. The caller's ``Doubt`` replaces an Overloaded that would deny an
    earlier attempt."""
    if isinstance(error, Overloaded):
        refusal = Overloaded(f"nothing was written: {error}")
        refusal.is_definite = True
        return refusal
    return OutcomeUnknown(f"{doubtful}: {error}")


def unconfirmed_refusal() -> OutcomeUnknown:
    """The error for a refusal that is not known to be true of the earlier attempts."""
    return OutcomeUnknown(
        "the last attempt of the write changed nothing, but an earlier one got no result and may "
        "take effect: that can be excluded only if the write has an id"
    )


@dataclass(slots=True)
class Doubt:
    """What is unknown about the attempts of one write. While ``exists`` is set, a ``with`` block
    turns definite errors into OutcomeUnknown.

    Attributes:
        exists: an attempt may have taken effect, or may still.
        topic_id: the topic of these attempts, or 0 if it is not known.
        epoch: the newest leader epoch in which one of them is valid.
        since: their records are not before this offset. None if that is not known.
        is_fenced: the last attempt went to a leader whose epoch makes all earlier ones invalid.
        no_retry: if not empty, why no attempt may follow one that may have taken effect.
    """

    exists: bool = False
    topic_id: int = 0
    epoch: int = 0
    since: int | None = None
    is_fenced: bool = False
    no_retry: str = ""

    def note(self, error: BaseException) -> None:
        """Call this with the error of each attempt."""
        self.exists = self.exists or not had_no_effect(error)

    def share(self, other: "Doubt") -> None:
        """Take over the doubt of a call that had this write among others."""
        self.exists = other.exists
        self.topic_id = other.topic_id
        self.epoch = other.epoch
        self.since = other.since
        self.is_fenced = other.is_fenced

    def resolve(self) -> None:
        """Call this if it is now certain that no attempt has taken effect, and that none can."""
        self.exists = False
        self.epoch = 0
        self.since = None

    def refused(self) -> None:
        """Call this if the leader has looked for the id of the write, and then refused it."""
        # The leader has not found an earlier attempt. Only a fence keeps one from arriving later.
        if self.is_fenced:
            self.resolve()

    def verdict(self, error: QuorumlogError) -> QuorumlogError:
        """Return the error for the caller. ``error`` is that of the last attempt."""
        if not self.exists or isinstance(error, OutcomeUnknown | Closed):
            return error
        unknown = OutcomeUnknown(
            f"the write may or may not take effect, because an attempt got no result: {error}"
        )
        unknown.__cause__ = error
        return unknown

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if isinstance(error, QuorumlogError):
            verdict = self.verdict(error)
            if verdict is not error:
                raise verdict from error


class _Epoch(NamedTuple):
    """The fields of the message ``LeaderEpoch``, and when it arrived. The records before ``end``
    were committed already, so the records of later attempts are not before it."""

    number: int
    end: int
    is_enforced: bool
    learned_s: float


class KnownEpochs:
    """The leader epoch of each partition that a caller writes to.

    An attempt names an epoch, and is valid only in that one
    (:mod:`quorumlog.protocol.leader_epochs`).
    """

    def __init__(self) -> None:
        self._caller = SystemRandom().getrandbits(64)
        self._epochs: dict[tuple[int, int], _Epoch] = {}

    async def attempt(
        self, request: Any, partition: int, doubt: Doubt, send: Callable[[], Awaitable[R]]
    ) -> R:
        """Make one attempt at one node, and update ``doubt``.

        Args:
            request: has the fields ``topic_id`` and ``attempt``.
            send: sends it, and returns a response with the field ``epoch``.
        """
        place = (request.topic_id, partition)
        now_s = client_time_s()
        known = self._epochs.get(place)
        if known is not None and now_s > known.learned_s + EPOCH_AGE_S:
            known = None
        for _ in range(_EPOCH_TRIES):
            valid_in, fences = _stamp(request.attempt, self._caller, known, doubt)
            doubt.is_fenced = fences and known is not None and known.is_enforced
            try:
                response = await send()
            except BaseException as error:
                if not had_no_effect(error):
                    doubt.exists = True
                    doubt.epoch = max(doubt.epoch, valid_in)
                    if doubt.since is None and known is not None:
                        doubt.since = known.end
                raise
            epoch = response.epoch  # type: ignore[attr-defined]  # both services have the field
            if len(self._epochs) >= _MAX_PARTITIONS:
                self._epochs.clear()
            known = self._epochs[place] = _Epoch(epoch.number, epoch.end, epoch.is_enforced, now_s)
            if not epoch.is_stale:
                doubt.is_fenced = epoch.is_enforced and fences
                return response
        raise NotLeader("the leader's epoch keeps changing")


def _stamp(attempt: Any, caller: int, known: _Epoch | None, doubt: Doubt) -> tuple[int, bool]:
    """Fill in the message ``Attempt``. Returns the epoch in which the leader carries it out, and
    whether the earlier attempts are invalid then.

    Suppose that the newest epoch that the caller knows is 7. The attempt always names that one, and
    ``doubt.epoch`` tells in which epoch an earlier attempt might still be carried out::

        doubt.epoch   situation                              this attempt          result
        below 7       no doubt, or that epoch has ended      runs in 7             7, True
        7             an earlier attempt may still arrive    ends 7, runs in 8     8, True
        8             an earlier attempt has tried to end 7  ends 7, runs in 8     8, True
        above 8       the known epoch is out of date         runs in 7             7, False

    In the third row both attempts name 7, so the one that arrives second is refused as stale.
    Without a known epoch, the attempt names 0 and fences nothing.
    """
    attempt.Clear()
    attempt.caller = caller
    named = 0 if known is None else known.number
    attempt.epoch = named
    if doubt.exists and known is not None:
        # The leader must remember the ids of all writes from this offset on. Otherwise it could not
        # tell whether an earlier attempt is in its log.
        if doubt.since is not None:
            attempt.since = doubt.since
        # The second case is an earlier attempt to end this epoch. Only one of them can succeed.
        if doubt.epoch in (named, named + 1):
            attempt.ends_epoch = True
            return named + 1, True
    return named, named > doubt.epoch
