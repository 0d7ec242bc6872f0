"""Slows callers down to the rates of their quotas, on one node.

Each rate of each subject has a ``TokenBucket``. The gRPC services, the Kafka port and HTTP do the
same with each request:

1. ``Rates.book`` books its cost in the buckets of all subjects that it concerns.
2. The request waits for the resulting ``Turn``, until all *earlier* bookings are paid off.
3. If the request reads, ``Rates.book_read`` books the size of its response, which delays later
   reads.

This is the generic cell rate algorithm. Requests get their turns in the order of their arrival, and
no request is too large for its rate: it only delays those after it. At 1,000 bytes per second, a
request of 5,000 bytes passes at once, and the next one waits for up to 5 s.

Streams wait for any time, and so they can book far ahead. A single call cannot wait that long,
because its client gives up. So calls may pass the streams at up to half of the rate, and the
streams pay for that later.

A request is *vital* if leases, consumer groups or operators depend on it. It is booked in a bucket
of its own, so that it does not wait behind other requests.
"""

import asyncio
import math
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from quorumlog.errors import Overloaded
from quorumlog.protocol.quotas import PRINCIPAL, READ_BYTES_S, REQUESTS_S, WRITE_BYTES_S
from quorumlog.server.access.costs import Cost
from quorumlog.server.metadata.state import MetadataState

BURST_S: Final = 1.0
"""After a pause, a subject can use the amount of this time at once."""

VITAL_REQUESTS_S: Final = 1000
"""Vital requests have a rate of their own: ``requests_s``, but at least this. Each KiB counts as a
further request."""

_RATES: Final = (WRITE_BYTES_S, READ_BYTES_S, REQUESTS_S)
_VITAL: Final = "vital_requests_s"
_STEP_S: Final = 0.5
"""After this time, a waiting request notices a change of its quota."""
_AVERAGE_S: Final = 5.0
"""The time constant of the moving average that reports the use of a rate."""
_CALLS_SHARE: Final = 0.5
"""The part of a rate at which single calls may pass the streams that wait."""
_BYTES_PER_VITAL_REQUEST: Final = 1024
_MAX_SUBJECTS: Final = 10_000
"""Beyond this number, subjects without bookings are forgotten."""


class TokenBucket:
    """The limit on one rate of one subject.

    It does not count tokens. It keeps the time at which all bookings will be paid off at ``rate``,
    so it needs no timer. Times are those of the event loop.

    Attributes:
        name: that of the limit, such as ``write_bytes_s``.
        rate: bytes or requests per second.
        waited_s: the sum of the delays that this bucket has caused.
        is_replaced: the quota has changed, so the bookings in this bucket are void.
    """

    __slots__ = (
        "_calls_paid_s",
        "_paid_s",
        "_recent",
        "_recent_s",
        "is_replaced",
        "name",
        "rate",
        "subject",
        "waited_s",
    )

    def __init__(self, subject: str, name: str, rate: int) -> None:
        self.subject = subject
        self.name = name
        self.rate = rate
        self.waited_s = 0.0
        self.is_replaced = False
        self._paid_s = -math.inf
        """When all bookings are paid off."""
        self._calls_paid_s = -math.inf
        """When the bookings of single calls are paid off. It is never after ``_paid_s``."""
        self._recent = 0.0
        """For :meth:`used`: the booked amounts at ``_recent_s``, of which older ones count less."""
        self._recent_s = -math.inf

    def wait_s(self, now_s: float, *, is_call: bool = False) -> float:
        """The time until a stream or a call that arrives now may pass."""
        return max((self._calls_paid_s if is_call else self._paid_s) - now_s, 0.0)

    def book_call(self, amount: float, now_s: float) -> float:
        """Also book a single call in the queue of the calls, after :meth:`book`. Returns the time
        by which later calls are delayed."""
        before_s = max(self._calls_paid_s, now_s)
        # A call never waits longer than a stream would, so without streams it has the whole rate.
        self._calls_paid_s = min(before_s + amount / (_CALLS_SHARE * self.rate), self._paid_s)
        return max(self._calls_paid_s - before_s, 0.0)

    def take_back(self, amount: float, calls_s: float, now_s: float) -> None:
        """Undo a booking. ``calls_s`` is what :meth:`book_call` has returned, or 0."""
        self.book(-amount, now_s)
        self._calls_paid_s = min(self._calls_paid_s - calls_s, self._paid_s)

    def book(self, amount: float, now_s: float) -> None:
        # Time without bookings is credit, but only up to `BURST_S`.
        self._paid_s = max(self._paid_s, now_s - BURST_S) + amount / self.rate
        self._recent = max(self._faded(now_s) + amount, 0.0)
        self._recent_s = now_s

    def used(self, now_s: float) -> int:
        """The average rate of the last seconds, without what is booked ahead of the limit."""
        return min(round(self._faded(now_s) / _AVERAGE_S), self.rate)

    def _faded(self, now_s: float) -> float:
        """The booked amounts, each of which decays exponentially with its age. At a steady rate,
        this is the amount of ``_AVERAGE_S`` seconds."""
        return self._recent * math.exp((self._recent_s - now_s) / _AVERAGE_S)


class Turn:
    """The place of one message in the queues of its token buckets. Creating it books the amounts.

    Attributes:
        wait_s: the time that is left until the message may pass.
    """

    __slots__ = ("_amounts", "_calls_s", "_follow_changes", "_slowest", "wait_s")

    def __init__(
        self,
        amounts: dict[TokenBucket, float],
        follow_changes: Callable[[], None],
        is_call: bool = False,
    ) -> None:
        """``amounts`` has the bytes or requests to book in each bucket. ``follow_changes`` marks
        the buckets whose quota has changed. ``is_call`` is false for a message of a stream."""
        self._follow_changes = follow_changes
        now_s = asyncio.get_running_loop().time()
        self._amounts = amounts
        self._calls_s: dict[TokenBucket, float] = {}
        self._slowest: TokenBucket | None = None
        self.wait_s = 0.0
        for bucket, amount in amounts.items():
            # Before the booking: a message waits for the earlier ones, and not for its own cost.
            wait_s = bucket.wait_s(now_s, is_call=is_call)
            if wait_s > self.wait_s:
                self._slowest = bucket
                self.wait_s = wait_s
            bucket.book(amount, now_s)
            if is_call:
                self._calls_s[bucket] = bucket.book_call(amount, now_s)

    def next(self) -> "Turn":
        """The turn of a message that follows now, and costs nothing."""
        return Turn(dict.fromkeys(self._amounts, 0), self._follow_changes)

    async def wait(self, on_step: Callable[[float], None] | None = None) -> None:
        """Wait for the rest of ``wait_s``. ``on_step`` gets each part of that time as it ends."""
        while self.wait_s:
            step_s = await self._step()
            if on_step is not None:
                on_step(step_s)

    async def is_later_than(self, duration_s: float) -> bool:
        """Wait for about ``duration_s`` at most, and return whether the turn is still to come."""
        while self.wait_s and duration_s > 0:
            duration_s -= await self._step()
        return bool(self.wait_s)

    async def _step(self) -> float:
        """Wait for a part of ``wait_s``, and return that. Cancelling takes the bookings back."""
        step_s = min(self.wait_s, _STEP_S)
        try:
            await asyncio.sleep(step_s)
        except asyncio.CancelledError:
            self._take_back()
            raise
        self.wait_s -= step_s
        if (slowest := self._slowest) is not None:
            slowest.waited_s += step_s
            self._follow_changes()
            if slowest.is_replaced:
                self.wait_s = 0.0
        return step_s

    async def wait_or_refuse(self, hold_s: float) -> None:
        """Raise Overloaded if the turn is more than ``hold_s`` away. That error is delayed too,
        because clients repeat their request at once."""
        slowest, wait_s = self._slowest, self.wait_s
        if slowest is None or wait_s <= hold_s:
            return await self.wait()
        self._take_back()
        self.wait_s = _STEP_S
        await self.wait()
        raise Overloaded(
            f"{slowest.subject} is {wait_s:.1f} s ahead of its quota of {slowest.rate} "
            f"{slowest.name} on this server: send less, or ask an operator to raise the quota"
        )

    def _take_back(self) -> None:
        now_s = asyncio.get_running_loop().time()
        while self._amounts:
            bucket, amount = self._amounts.popitem()
            bucket.take_back(amount, self._calls_s.get(bucket, 0.0), now_s)


class Rates:
    """The token buckets of all subjects on one node.

    In all methods, ``principal`` is empty for a node, and while permissions are off. A ``name`` is
    that of a topic, a table or a consumer group, and selects the quotas of prefixes.
    """

    def __init__(self, metadata: MetadataState) -> None:
        self._metadata = metadata
        self._quotas = metadata.quotas
        self._policy = metadata.policy
        self._buckets: dict[str, dict[str, TokenBucket]] = {}
        """By subject, and then by the name of the limit."""

    @property
    def are_set(self) -> bool:
        """Whether there is any quota. Without one, callers skip all booking."""
        return bool(self._metadata.quotas.by_subject)

    def book(self, principal: str, cost: Cost, *, is_call: bool = False) -> Turn:
        """Book a request. A request that reads also waits until earlier responses are paid off."""
        amounts: dict[TokenBucket, float] = {}
        for name, size_bytes in cost.parts if self.are_set else ():
            wanted = {REQUESTS_S: 1.0}
            if cost.is_vital:
                wanted = {_VITAL: 1 + size_bytes / _BYTES_PER_VITAL_REQUEST}
            elif size_bytes:
                wanted[WRITE_BYTES_S] = size_bytes
            if cost.reads:
                wanted[READ_BYTES_S] = 0  # only wait: the size of the response is not known yet
            for bucket in self._buckets_of(principal, name):
                if bucket.name in wanted:
                    amounts[bucket] = amounts.get(bucket, 0) + wanted[bucket.name]
        return Turn(amounts, self._follow_changes, is_call)

    def book_read(
        self, principal: str, parts: Iterable[tuple[str, int]], *, is_call: bool = False
    ) -> Turn:
        """Book a response. ``parts`` has the names that were read, each with its bytes."""
        amounts: dict[TokenBucket, float] = {}
        for name, size_bytes in parts:
            for bucket in self._buckets_of(principal, name):
                if bucket.name == READ_BYTES_S and size_bytes:
                    amounts[bucket] = amounts.get(bucket, 0) + size_bytes
        return Turn(amounts, self._follow_changes, is_call)

    def next_read(self, principal: str, name: str) -> Turn:
        """The turn of a call that waits for the earlier responses, and books nothing itself."""
        buckets = (
            bucket for bucket in self._buckets_of(principal, name) if bucket.name == READ_BYTES_S
        )
        return Turn(dict.fromkeys(buckets, 0), self._follow_changes, is_call=True)

    def read_size(self, principal: str, name: str, max_bytes: int) -> int:
        """Lower ``max_bytes`` to what the rates allow in a second, so that the pause after the
        response is short."""
        rates = [
            bucket.rate
            for bucket in self._buckets_of(principal, name)
            if bucket.name == READ_BYTES_S
        ]
        return min([max_bytes, *rates])

    def buckets(self) -> list[TokenBucket]:
        """The buckets of the subjects that have sent requests to this node."""
        self._follow_changes()
        return [bucket for by_name in self._buckets.values() for bucket in by_name.values()]

    def _buckets_of(self, principal: str, name: str) -> Iterator[TokenBucket]:
        self._follow_changes()
        subjects = self._quotas.prefixes_of(name) if name else []
        for subject in [PRINCIPAL + principal, *subjects] if principal else subjects:
            if (buckets := self._buckets.get(subject)) is None:
                self._make_room()
                buckets = self._buckets[subject] = self._updated(subject, {})
            yield from buckets.values()

    def _follow_changes(self) -> None:
        """Bring the buckets in line with the quotas. The metadata replaces its objects for quotas
        and policy with each change, so comparing their identities is enough."""
        metadata = self._metadata
        if self._quotas is not metadata.quotas or self._policy is not metadata.policy:
            self._quotas, self._policy = metadata.quotas, metadata.policy
            updated = {
                subject: self._updated(subject, old) for subject, old in self._buckets.items()
            }
            self._buckets = {subject: buckets for subject, buckets in updated.items() if buckets}

    def _updated(self, subject: str, old: dict[str, TokenBucket]) -> dict[str, TokenBucket]:
        """The buckets of ``subject`` by the name of the limit. A bucket of ``old`` is kept, with
        its bookings, if its rate has not changed."""
        limits = self._quotas.limits_of(subject, self._policy)
        rates = {name: limit for name, limit in limits.items() if name in _RATES}
        if rates:
            rates[_VITAL] = max(limits.get(REQUESTS_S, 0), VITAL_REQUESTS_S)
        for bucket in old.values():
            bucket.is_replaced = bucket.rate != rates.get(bucket.name)
        kept = {name: bucket for name, bucket in old.items() if not bucket.is_replaced}
        return {
            name: kept.get(name) or TokenBucket(subject, name, rate) for name, rate in rates.items()
        }

    def _make_room(self) -> None:
        if len(self._buckets) >= _MAX_SUBJECTS:
            now_s = asyncio.get_running_loop().time()
            self._buckets = {
                subject: buckets
                for subject, buckets in self._buckets.items()
                if any(bucket.wait_s(now_s) for bucket in buckets.values())
            }
