"""Carries out what an operator asks of a queue: the call ``AlterQueue``.

It works on the keys of the table, so it needs no consumer. Each batch also writes the key
``reset``, which makes a running queue load its state again. Each action can be repeated.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from quorumlog._base.runtime.scheduler import Work, defer, defer_if_long
from quorumlog._shared.tables.changes import Changes
from quorumlog._shared.tables.replica import TableReplica
from quorumlog.errors import InvalidArgument, Unavailable
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol._pb import table_pb2 as pb
from quorumlog.protocol.group_keys import MAX_REASON_BYTES, Death, Source
from quorumlog.protocol.names import QUEUE_TABLE, dead_letter_topic
from quorumlog.protocol.pending_jobs import (
    ATTEMPTS,
    CHUNK,
    HOLDER,
    PLACE,
    Pending,
    State,
    encode_states,
    state_of,
    states_in,
)
from quorumlog.protocol.queue_notes import (
    MAX_PICKED_RANGES,
    Failure,
    ahead_key,
    death_key,
    encode_picked,
    is_picked,
    joined,
    picked_in,
)
from quorumlog.protocol.topic_id import TopicId, first_group_of
from quorumlog.server.groups.control import rows_in_pages, value_of
from quorumlog.server.groups.ports import Topics
from quorumlog.server.groups.reading import Rereader
from quorumlog.server.groups.stores.store import GroupRows

_SKIPPED: Final = "skipped by an operator"
_CHUNKS_PER_BATCH: Final = 100
_Request = pb.AlterQueueRequest


class QueueChanges:
    """The changes of one queue, at the leader of its table."""

    def __init__(self, table: str, replica: TableReplica, topics: Topics) -> None:
        self._group = table.removeprefix(QUEUE_TABLE)
        self._replica = replica
        self._topics = topics

    async def alter(self, request: _Request) -> pb.AlterQueueResponse:
        """Return after the commit."""
        await self._replica.log.confirm()
        source = self._source_of(request)
        if request.action == _Request.ACTION_SKIP:
            await self._replica.lead()
            is_changed = self._skip(source, request.topic, request.offset)
        elif request.action == _Request.ACTION_ACCEPT_LOSS:
            is_changed = await self._accept_loss(source)
        elif request.action in (_Request.ACTION_REDRIVE, _Request.ACTION_DISCARD):
            is_changed = await self._pick(source, request)
        else:
            raise InvalidArgument(f"this release has no action {request.action} for a queue")
        await self._replica.committed()
        return pb.AlterQueueResponse(is_changed=is_changed)

    def _source_of(self, request: _Request) -> Source:
        name = request.topic
        if request.in_dead_letters:
            name = dead_letter_topic(name, self._group)
        layout, number = self._topics.layout(name), first_group_of(TopicId(request.records_id))
        if self._topics.is_deleted(number) or (layout is not None and layout.number > number):
            raise InvalidArgument(f"topic {name!r} is deleted, or does not have this records_id")
        if layout is None or layout.number < number:
            raise Unavailable(f"this node does not know topic {name!r} yet")
        return Source(name, number, request.partition)

    def _skip(self, source: Source, topic: str, offset: int) -> bool:
        """Make an unfinished job a dead letter. A consumer that has it can no longer settle it."""
        chunk, place = divmod(offset, CHUNK)
        states = self._states(source, chunk)
        skipped = next((each for each in states if each[PLACE] == place), None)
        if skipped is None:
            return False
        reason, failed_key = _SKIPPED, f"{keys.FAILED}{source}"
        failure = keys.decode(Failure, value_of(self._replica.state, failed_key))
        with self._changing() as changes:
            if failure is not None and failure.offset == offset:
                changes.write(failed_key.encode(), None)
                both = f"{reason}: {failure.reason}".encode()
                reason = both[:MAX_REASON_BYTES].decode(errors="ignore")
            _write_states(changes, source, chunk, [each for each in states if each != skipped])
            if ahead_key(source, offset) in changes.state.rows:
                changes.write(ahead_key(source, offset), None)
            death = Death(topic, skipped[ATTEMPTS], reason)
            changes.write(death_key(source, offset), keys.encode(death))
        return True

    async def _pick(self, dead: Source, request: _Request) -> bool:
        """Take dead letters out of later redrives. One that is redriven gets a state at once."""
        is_redriven = request.action == _Request.ACTION_REDRIVE
        if not request.in_dead_letters or dead.partition:
            raise InvalidArgument("dead letters need in_dead_letters, and are in partition 0")
        stop = request.offset + (1 if is_redriven else request.count)
        if stop > (end := await self._topics.find_offset(dead, None)):
            raise InvalidArgument(f"the dead letters end at offset {end}, before {stop}")
        start, _ = await self._topics.find_start(dead)
        letter = await Rereader(self._topics).read(dead, request.offset) if is_redriven else None
        await self._replica.lead()
        picked = picked_in(value_of(self._replica.state, f"{keys.PICKED}{dead}"))
        redriven = self._number(keys.REDRIVE, dead, start)
        position = self._number(keys.POSITION, dead, redriven)
        offsets = range(max(request.offset, redriven), stop)
        if not offsets or (is_redriven and (letter is None or is_picked(picked, offsets.start))):
            return False
        # Those before the start were discarded by a trim, so a later redrive loses no jobs there.
        picked = joined([*picked, offsets, range(redriven, start)])
        # Where it can, this moves the offsets instead, which earlier releases observe too.
        passed = next((each.stop for each in picked if redriven in each), redriven)
        if position >= redriven:
            position = max(position, passed)
        picked = [each for each in picked if each.stop > position]
        if len(picked) > MAX_PICKED_RANGES:
            raise InvalidArgument(
                f"{MAX_PICKED_RANGES} dead letters were redriven or discarded out of their order: "
                "redrive or discard the oldest ones first"
            )
        with self._changing() as changes:
            changes.write(f"{keys.PICKED}{dead}".encode(), encode_picked(picked))
            changes.write(f"{keys.REDRIVE}{dead}".encode(), b"%d" % passed)
            changes.write(f"{keys.POSITION}{dead}".encode(), b"%d" % position)
            if letter is not None:
                chunk = offsets.start // CHUNK
                added = state_of(Pending(dead, offsets.start, 0, 0, len(letter.encoded), 0))
                _write_states(changes, dead, chunk, [*self._states(dead, chunk), added])
                changes.write(ahead_key(dead, offsets.start), encode_states([added]))
        return True

    async def _accept_loss(self, source: Source) -> bool:
        """Forget the deleted jobs, and their number. Those that a consumer has may still finish."""
        replica = self._replica
        await replica.lead()
        is_stored = value_of(replica.state, f"{keys.POSITION}{source}") is not None
        if not is_stored and not GroupRows(replica.state).has_all_positions(source):
            return False
        start, _ = await self._topics.find_start(source)
        chunks = []
        for key, _ in rows_in_pages(replica.state, f"{keys.PENDING}{source}/"):
            await defer_if_long(Work.MAINTENANCE)
            if (parsed := keys.parse_numbered(key, keys.PENDING)) and parsed[1] * CHUNK < start:
                chunks.append(parsed[1])
        for first in range(0, len(chunks), _CHUNKS_PER_BATCH):
            await defer(Work.MAINTENANCE)
            await replica.lead()
            self._drop_before(source, chunks[first : first + _CHUNKS_PER_BATCH], start)
            await replica.committed()
        await replica.lead()
        position = self._number(keys.POSITION, source, start if is_stored else 0)
        passed = min(start, self._number(keys.REDRIVE, source, start))
        if position >= passed and not self._number(keys.LOST, source, 0):
            return bool(chunks)
        with self._changing() as changes:
            changes.write(f"{keys.LOST}{source}".encode(), None)
            if position < passed:
                changes.write(f"{keys.POSITION}{source}".encode(), b"%d" % passed)
        return True

    def _drop_before(self, source: Source, chunks: Sequence[int], start: int) -> None:
        with self._changing() as changes:
            for chunk in chunks:
                kept = [
                    each
                    for each in self._states(source, chunk)
                    if chunk * CHUNK + each[PLACE] >= start or self._is_held(each)
                ]
                _write_states(changes, source, chunk, kept)

    def _is_held(self, state: State) -> bool:
        return value_of(self._replica.state, f"{keys.RECEIPT}{state[HOLDER]}") is not None

    def _number(self, prefix: str, source: Source, default: int) -> int:
        number = keys.number_of(value_of(self._replica.state, f"{prefix}{source}"))
        return default if number is None else number

    def _states(self, source: Source, chunk: int) -> list[State]:
        return states_in(value_of(self._replica.state, f"{keys.PENDING}{source}/{chunk}") or b"")

    @contextmanager
    def _changing(self) -> Iterator[Changes]:
        changes = self._replica.new_changes()
        changes.begin()
        changes.write(keys.RESET.encode(), b"")
        yield changes
        self._replica.append(changes)


def _write_states(changes: Changes, source: Source, chunk: int, states: Sequence[State]) -> None:
    changes.write(f"{keys.PENDING}{source}/{chunk}".encode(), encode_states(states) or None)
