"""Carries out the keyed appends that a client has sent in one message.

Usually they pass one check, and become one batch. Otherwise each is checked from memory:

- Those that pass still share a batch.
- One that is refused, or has a key or id of an earlier one, is handled alone meanwhile.
- One that needs the disk is *omitted*, because the response would wait for it. The client sends it
  again, alone.

If none passes, as on a system that cannot tell what its page cache has, one thread checks them all.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final

from quorumlog.errors import InvariantViolation, QuorumlogError
from quorumlog.log.key_index.appends import IndexBehind, KnownRecordId, ParsedAppend
from quorumlog.log.key_index.joining import Append, joined
from quorumlog.log.key_index.store import DamagedIndex
from quorumlog.partition.key_lookups import (
    KeyLookups,
    LookupNeeded,
    after_lookups,
    fits_loop,
    retrieve_error,
)
from quorumlog.partition.values import GroupedOutcome, KeyedAck
from quorumlog.runtime.cached_reads import WouldBlock

_THREAD_WAIT_S: Final = 0.05
"""If the thread needs longer, the appends are omitted. Alone, each waits only for its own reads."""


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
    may_omit: bool

    async def outcomes(self) -> Sequence[GroupedOutcome]:
        """The outcome of each append. Raises the error of a shared batch."""
        needs_thread = False
        try:
            acks = self.join(self.appends)
        except LookupNeeded:
            acks, needs_thread = None, True
        if acks is not None:
            return await acks
        passed, omitted = self._check_each() if fits_loop(*joined(self.appends)) else ([], [])
        if passed or not needs_thread:
            return await self._separately(passed, omitted)
        try:
            async with asyncio.timeout(_THREAD_WAIT_S if omitted else None):
                acks = await after_lookups(partial(self.join, self.appends))
        except TimeoutError:
            return await self._separately([], omitted)
        return await (self._separately([], []) if acks is None else acks)

    def _check_each(self) -> tuple[list[int], list[int]]:
        """The numbers of the appends that can share a batch now, and of those to omit."""
        passed, cold = [], []
        earlier: set[bytes] = set()
        may_omit = self.may_omit
        for number, (draft, conditions) in enumerate(self.appends):
            append = ParsedAppend(draft, conditions)
            names = append.names()
            is_dependent = not earlier.isdisjoint(names)
            earlier |= names
            if is_dependent:
                may_omit = False  # it would overtake an omitted one
                continue
            try:
                self.lookups.check_at_once(append)
            except WouldBlock:
                cold.append(number)
            except InvariantViolation:
                raise
            except (QuorumlogError, KnownRecordId, IndexBehind, DamagedIndex):
                continue  # `alone` knows what each of these means
            else:
                passed.append(number)
        return passed, cold if may_omit else []

    async def _separately(self, passed: list[int], omitted: list[int]) -> list[GroupedOutcome]:
        acks = None
        if passed:
            with suppress(LookupNeeded):
                acks = self.join([self.appends[number] for number in passed])
        handled = {*omitted} if acks is None else {*omitted, *passed}
        others = [number for number in range(len(self.appends)) if number not in handled]
        calls = (self.alone(self.appends[number]) for number in others)
        running = asyncio.gather(*calls, return_exceptions=True)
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
        return [outcomes.get(number) for number in range(len(self.appends))]
