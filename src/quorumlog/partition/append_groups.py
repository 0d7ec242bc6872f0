"""Carries out the keyed appends that a client has sent in one message.

Usually they pass one check, in a thread if that needs the disk, and become one batch. Otherwise
each is checked from memory. Those that pass still share a batch, and the others are handled alone.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from quorumlog.errors import InvariantViolation, QuorumlogError
from quorumlog.log.key_index.appends import KnownRecordId, ParsedAppend
from quorumlog.log.key_index.index import IndexBehind
from quorumlog.log.key_index.joining import Append, joined
from quorumlog.partition.key_lookups import (
    KeyLookups,
    LookupNeeded,
    after_lookups,
    fits_loop,
    retrieve_error,
)
from quorumlog.partition.values import GroupedOutcome, KeyedAck
from quorumlog.runtime.cached_reads import WouldBlock
from quorumlog.runtime.tasks import gather


@dataclass(slots=True)
class AppendGroup:
    """The appends of one message.

    Attributes:
        join: appends some of them as one batch before it returns. None: it has appended nothing,
            because one would be refused, or depends on another. Raises LookupNeeded.
        alone: carries out one of them.
    """

    appends: Sequence[Append]
    lookups: KeyLookups
    join: Callable[[Sequence[Append]], Awaitable[list[KeyedAck]] | None]
    alone: Callable[[Append], Awaitable[KeyedAck]]

    async def outcomes(self) -> Sequence[GroupedOutcome]:
        """The outcome of each append. Raises the error of a batch that all of them share."""
        acks = await after_lookups(partial(self.join, self.appends))
        if acks is not None:
            return await acks
        return await self._separately(self._passing() if fits_loop(*joined(self.appends)) else [])

    def _passing(self) -> list[int]:
        """The numbers of the appends that can share a batch now."""
        passed = []
        earlier: set[bytes] = set()
        for number, (draft, conditions) in enumerate(self.appends):
            append = ParsedAppend(draft, conditions)
            names = append.names()
            try:
                if earlier.isdisjoint(names):
                    self.lookups.check_at_once(append)
                    passed.append(number)
            except InvariantViolation:
                raise
            except (QuorumlogError, KnownRecordId, IndexBehind, WouldBlock):
                pass  # `alone` knows what each of these means
            earlier |= names
        return passed

    async def _separately(self, passed: list[int]) -> list[GroupedOutcome]:
        acks = None
        if passed:
            with suppress(LookupNeeded):
                acks = self.join([self.appends[number] for number in passed])
        handled = [] if acks is None else passed
        others = [number for number in range(len(self.appends)) if number not in handled]
        calls = (self.alone(self.appends[number]) for number in others)
        running = gather(*calls, return_exceptions=True)
        outcomes: dict[int, GroupedOutcome] = {}
        try:
            if acks is not None:
                outcomes.update(zip(passed, await acks, strict=True))
        except QuorumlogError as error:
            # Not raised, because it says nothing about the others.
            outcomes.update(dict.fromkeys(passed, error))
        except BaseException:
            running.cancel()
            running.add_done_callback(retrieve_error)
            raise
        outcomes.update(zip(others, await running, strict=True))
        return [outcomes[number] for number in range(len(self.appends))]
