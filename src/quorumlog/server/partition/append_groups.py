"""Carries out the keyed appends that a client has sent in one message.

Usually they pass one check, in a thread if that needs the disk, and become one batch. Otherwise
each is checked from memory. Those that pass still share a batch, and the others are handled alone.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final

from quorumlog._base.runtime.cached_reads import WouldBlock
from quorumlog._base.runtime.tasks import gather
from quorumlog.errors import InvariantViolation, QuorumlogError
from quorumlog.log.key_index.appends import KnownRecordId, ParsedAppend
from quorumlog.log.key_index.index import IndexBehind
from quorumlog.log.key_index.joining import Append, EarlierRecords, joined
from quorumlog.log.key_index.queries import ReadNeeded
from quorumlog.log.key_index.query_check import QueryCheck
from quorumlog.server.partition.key_lookups import (
    KeyLookups,
    LookupNeeded,
    after_lookups,
    fits_loop,
    retrieve_error,
)
from quorumlog.server.partition.values import GroupedOutcome, KeyedAck

_NO_STREAM: Final = b""
"""The key of the events without a stream, which need not keep their order in the message."""
_NOT_PASSED: Final = (
    QuorumlogError,
    KnownRecordId,
    IndexBehind,
    LookupNeeded,
    ReadNeeded,
    WouldBlock,
)


@dataclass(slots=True)
class AppendGroup:
    """The appends of one message.

    Attributes:
        checks: their query conditions. These and both functions know an append by its number.
        join: appends some of them as one batch before it returns. None: it has appended nothing,
            because one would be refused, or depends on another. Raises LookupNeeded.
        alone: carries out one of them.
    """

    appends: Sequence[Append]
    checks: Mapping[int, QueryCheck]
    lookups: KeyLookups
    join: Callable[[Sequence[int]], Awaitable[list[KeyedAck]] | None]
    alone: Callable[[int], Awaitable[KeyedAck]]

    async def outcomes(self) -> Sequence[GroupedOutcome]:
        """The outcome of each append. Raises the error of a batch that all of them share."""
        acks = await after_lookups(partial(self.join, range(len(self.appends))))
        if acks is not None:
            return await acks
        return await self._separately(self._passing() if fits_loop(*joined(self.appends)) else [])

    def _passing(self) -> list[int]:
        """The numbers of the appends that can share a batch now."""
        passed = []
        earlier: set[bytes] = set()
        earlier_records = EarlierRecords()
        for number, (draft, conditions) in enumerate(self.appends):
            append, query = ParsedAppend(draft, conditions), self.checks.get(number)
            names = append.names()
            if _NO_STREAM not in conditions:
                names.discard(_NO_STREAM)
            try:
                if earlier.isdisjoint(names) and not (query and earlier_records.may_fail(query)):
                    self.lookups.check_at_once(append)
                    if query is not None:
                        self.lookups.check_query(query)
                    passed.append(number)
            except InvariantViolation:
                raise
            except _NOT_PASSED:
                pass  # `alone` knows what each of these means
            earlier |= names
            if self.checks:
                earlier_records.add(append.records)
        return passed

    async def _separately(self, passed: list[int]) -> list[GroupedOutcome]:
        acks = None
        if passed:
            with suppress(LookupNeeded):
                acks = self.join(passed)
        handled = [] if acks is None else passed
        others = [number for number in range(len(self.appends)) if number not in handled]
        calls = (self.alone(number) for number in others)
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
