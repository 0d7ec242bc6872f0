"""Collects copies of the batches of a hole: from memory, from the peers, and from the bucket.

Two rules decide whether a peer's batch may be used.

*It is the batch that was lost.* That is known if the two logs have the same term at its index or at
a later one (Raft §5.3), or if both replicas know it to be committed. Its header may prove it too.

*It brings back nothing that was removed here.* Replicas compact and purge at different times, and
the leader relies on what this one has reported. So a peer has to be as far as this replica was.
"""

from collections.abc import AsyncGenerator, Iterable
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from typing import Final

from quorumlog.errors import ProtocolError, Unavailable
from quorumlog.log.format.batch import (
    MAX_BODY_BYTES,
    TRANSACTIONAL,
    Batch,
    BatchHeader,
    Kind,
    iterate_batches,
)
from quorumlog.log.holes.filling import Filling
from quorumlog.replication.repair.damage import BUCKET, MEMORY
from quorumlog.replication.repair.exchange import purged_to_of
from quorumlog.replication.repair.messages import CopyAnswer, CopyQuestion, Match
from quorumlog.replication.repair.surroundings import Surroundings
from quorumlog.replication.replica import Replica
from quorumlog.types import NodeId

MAX_GATHERED_BYTES: Final = 4 * 1024 * 1024
"""A larger hole is filled in several steps."""

_MAX_CONFIRMATIONS: Final = 64

_ANSWER_S: Final = 0.4
_SLOWEST_BYTES_S: Final = 2 * 1024 * 1024
"""A peer gets this time for its answer, and the time that the bytes take at this rate."""


@dataclass(slots=True)
class Gathered:
    """What was learned about one hole, besides the batches in its ``Filling``.

    Attributes:
        sources: where the batches came from.
        obstacle: why a copy that exists, or may exist, was not used.
        is_superseded: a member with a later term does not have the anchor.
        deleted_through: a member has deleted the batches through this index as old.
    """

    sources: list[str] = field(default_factory=list)
    obstacle: str = ""
    is_superseded: bool = False
    deleted_through: int = 0

    def add_source(self, source: str) -> None:
        if source not in self.sources:
            self.sources.append(source)


@dataclass(frozen=True, slots=True)
class Anchor:
    """The last batch of a hole, or a later one, with its term."""

    index: int
    term: int


class Gatherer:
    """One attempt at the holes of one segment. A peer that does not answer is asked only once.

    Attributes:
        silent: the peers that have not answered.
    """

    def __init__(
        self, replica: Replica, around: Surroundings, cleaned_to: int, patience: float
    ) -> None:
        """The segment is compacted by all keys before ``cleaned_to``. A peer that is up gets
        ``patience`` times the usual time to answer."""
        self._replica = replica
        self._around = around
        self._patience = patience
        self._cleaned_to = cleaned_to
        self.silent: list[NodeId] = []

    async def fill(self, filling: Filling, anchor: Anchor) -> Gathered:
        """Add copies to ``filling`` up to its end or the limit, and skip what nobody has."""
        gathered = Gathered()
        while not filling.is_at_end and filling.size_bytes < MAX_GATHERED_BYTES:
            later: list[BatchHeader] = []
            source, batches = await self._next_batches(filling, anchor, gathered, later)
            if not batches:
                filling.skip_to(min(later, key=lambda header: header.index, default=None))
                continue
            gathered.add_source(source)
            with suppress(ProtocolError):  # the first one fits, and the rest is asked for again
                for batch in batches:
                    filling.add(batch)
        return gathered

    async def confirm(self, first_index: int) -> int:
        """Return the first committed batch from ``first_index`` on that no peer has confirmed
        to have intact. It stops after some hundred MiB."""
        index, through = first_index, self._replica.core.commit_index
        for _ in range(_MAX_CONFIRMATIONS):
            if index > through:
                break
            question = CopyQuestion(0, index, through, 0, through, 0, 0)
            async with aclosing(self._answers(question)) as answers:
                async for _, answer in answers:
                    if answer.checked_through >= index:
                        index = answer.checked_through + 1
                        break
                else:
                    break
        return index

    async def _answers(
        self, question: CopyQuestion
    ) -> AsyncGenerator[tuple[NodeId, CopyAnswer], None]:
        """Ask one peer after the other. Those that are known to be up come first."""
        host, group, exchange = self._around.host, self._replica.group, self._around.exchange
        peers = [peer for peer in host.peers_of(self._replica) if peer not in self.silent]
        for peer in sorted(peers, key=lambda peer: not host.has_contact(peer)):
            if answer := await exchange.ask(peer, group, question, self._timeout_s(peer, question)):
                yield peer, answer
            else:
                self.silent.append(peer)

    async def _next_batches(
        self, filling: Filling, anchor: Anchor, gathered: Gathered, later: list[BatchHeader]
    ) -> tuple[str, list[Batch]]:
        """A source with the next batch, and its batches. If there is none, ``later`` gets the
        first batch after it that each source has."""
        index, log = filling.point.index, self._replica.log
        size_bytes = filling.hole.size_bytes
        in_memory = log.slice_in_memory(index, size_bytes) if index <= log.last_index else []
        if batches := _fitting(filling, in_memory, later):
            return MEMORY, batches
        last_index = filling.hole.after.index - 1
        question = CopyQuestion(
            0, index, last_index, size_bytes, anchor.index, anchor.term, log.last_term
        )
        changed: tuple[str, list[Batch]] = "", []
        async with aclosing(self._answers(question)) as answers:
            async for peer, answer in answers:
                gathered.is_superseded |= answer.match is Match.NEWER
                gathered.deleted_through = max(gathered.deleted_through, answer.checked_through)
                batches = _fitting(filling, self._usable(filling, answer, gathered), later)
                if batches and (filling.hole.header is None or filling.is_identical(batches[0])):
                    return peer, batches
                # Another peer may have it unchanged, which saves a new file and may save records.
                changed = changed if changed[1] or not batches else (peer, batches)
        if changed[1]:
            return changed
        return BUCKET, _fitting(filling, await self._from_bucket(index, gathered), later)

    def _timeout_s(self, peer: NodeId, question: CopyQuestion) -> float:
        host = self._around.host
        usual_s = (
            _ANSWER_S
            + min(question.max_bytes, MAX_BODY_BYTES) / _SLOWEST_BYTES_S
            + host.timeout_slack_for(peer)
        )
        return usual_s * self._patience if host.has_contact(peer) else usual_s

    async def _from_bucket(self, index: int, gathered: Gathered) -> list[Batch]:
        replica, contents = self._replica, self._around.contents
        if contents is None or index > replica.core.commit_index:
            return []
        try:
            batches = await contents.other_copy(replica, index)
            return [each for each in batches if each.header.last_index <= replica.core.commit_index]
        except Unavailable as error:
            gathered.obstacle = f"the copy in object storage cannot be read: {error}"
            return []

    def _usable(self, filling: Filling, answer: CopyAnswer, gathered: Gathered) -> list[Batch]:
        """The first batches of ``answer`` that meet both rules."""
        usable = []
        with suppress(ProtocolError):  # damaged on its way
            for batch in iterate_batches(answer.batches):
                if not filling.is_identical(batch):
                    if not self._is_same_history(filling, answer, batch.header):
                        break
                    if not self._is_clean(answer, batch):
                        gathered.obstacle = "the replica with a copy has not compacted it yet"
                        break
                usable.append(batch)
        return usable

    def _is_same_history(self, filling: Filling, answer: CopyAnswer, header: BatchHeader) -> bool:
        if answer.match is Match.QUARANTINED:
            return False
        if answer.match is Match.SAME or header.term == filling.term:
            return True
        last_index = min(header.last_index, filling.hole.after.index - 1)
        return last_index <= min(answer.commit_index, self._replica.core.commit_index)

    def _is_clean(self, answer: CopyAnswer, batch: Batch) -> bool:
        header = batch.header
        if header.kind is not Kind.RECORDS or not header.body_length:
            return True
        is_purged_only_here = answer.purged_to <= header.base_offset < purged_to_of(self._replica)
        if header.flags & TRANSACTIONAL and is_purged_only_here:
            return False
        return answer.cleaned_to >= self._cleaned_to


def _fitting(filling: Filling, batches: Iterable[Batch], later: list[BatchHeader]) -> list[Batch]:
    """Those of the consecutive ``batches`` that are within the hole, if the first is its next one.
    If they begin after that, ``later`` gets the first header."""
    index, stop = filling.point.index, filling.hole.after.index
    within = [it for it in batches if it.header.next_index > index and it.header.index < stop]
    if not within:
        return []
    if within[0].header.index > index:
        later.append(within[0].header)
        return []
    try:
        filling.fitted(within[0])
    except ProtocolError:
        return []
    return within
