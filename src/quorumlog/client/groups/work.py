"""A member of a consumer group as the source of ``work`` (``handlers/source.py``)."""

import asyncio
from collections.abc import Collection, Hashable, Iterable, Sequence
from functools import partial
from itertools import count
from typing import Any, Final, cast

from quorumlog._base.runtime.logger import get_logger
from quorumlog._shared.handlers.failures import Skipped
from quorumlog._shared.handlers.read_ahead import READ_RECORDS
from quorumlog._shared.handlers.runner import CallBack
from quorumlog._shared.handlers.source import SourceScheduler
from quorumlog.client.consuming.chunks import RecordChunk
from quorumlog.client.consuming.work import TopicSource
from quorumlog.client.groups.joining import can_join_again
from quorumlog.client.groups.letters.counting import LetterCounter
from quorumlog.client.groups.letters.delivering import Redeliveries
from quorumlog.client.groups.letters.writing import Letter, LetterWriter
from quorumlog.client.groups.member import Callbacks, Member, Rebalance
from quorumlog.client.groups.models import TopicPartition
from quorumlog.client.groups.skipping import Skips
from quorumlog.client.groups.stuck import StuckRecords
from quorumlog.client.models import ConsumedRecord
from quorumlog.errors import AssignmentLost, QuorumlogError

_log = get_logger(__name__)

_LOST_GRACE_S: Final = 1.0
"""Handlers of lost partitions can finish nothing. But one whose transaction has caused the loss
needs a moment to raise its error."""
_END_CHECK_S: Final = 0.05
_REPORT_S: Final = 1.0
_REGISTRATION_S: Final = 1.0
"""Until its dead-letter topic is registered, a new group does not know that it repeats the records
of a deleted one. It reads them all the same if that topic is down."""


class GroupSource(TopicSource):
    """The records of a member. It carries out the rebalances while other partitions are read."""

    stores_ranges = True

    def __init__(
        self,
        member: Member[Any],
        callbacks: Callbacks,
        dead_letter_topic: str | None,
        grace_s: float,
    ) -> None:
        super().__init__(member.wakeup, member.services.readers, dead_letter_topic)
        self.group = self.name = member.group
        self.commit_interval_s = member.options.auto_commit_s or self.commit_interval_s
        self._member = member
        self._callbacks = callbacks
        self._grace_s = grace_s
        self._rebalancing: asyncio.Task[None] | None = None
        self._delivered: dict[Hashable, dict[int, asyncio.Future[bool]]] = {}
        self._numbers = count(-(2**62))
        self._redeliveries = Redeliveries(member, self.deliver, partial(self.commit, is_last=False))
        self._letters: LetterWriter | None = None
        self._stuck = StuckRecords(member, self)
        self._skips = Skips(member, self._hurry)
        self._requested = asyncio.Event()
        self._has_repeated = asyncio.Event()
        self._counting: asyncio.Task[None] | None = None

    @property
    def is_lost(self) -> bool:
        return self._member.is_lost

    def attach(self, scheduler: SourceScheduler, call_back: CallBack) -> None:
        self._member.begin_work(self, self._requested.set)
        super().attach(scheduler, call_back)

    def _reads(self, topic: str) -> bool:
        return self._member.reads(topic)

    async def open(self) -> None:
        member = self._member
        await super().open()
        await member.open()
        self.scheduler.set_paused(member.paused, True)  # for redriven records
        if (topic := self._dead_letter_topic) is not None:
            counter = LetterCounter(member, topic)
            self._letters = LetterWriter(member, counter)
            self._counting = self.scheduler.start_reader(counter.count_earlier(member.reads))
            await counter.wait_for_registration(_REGISTRATION_S)
        if member.assignment:
            await self._skips.read()
        self.scheduler.start_reader(self._redeliveries.run(self.scheduler))
        self.scheduler.start_reader(self._follow_requests())
        self.scheduler.start_reader(self._commit_repetitions())
        self.scheduler.start_reader(self._report_at_intervals())

    async def _follow_requests(self) -> None:
        while await self._requested.wait():
            self._requested.clear()
            self._redeliveries.wake()
            await self._skips.read()

    async def _report_at_intervals(self) -> None:
        while True:
            await asyncio.sleep(_REPORT_S)
            await self._stuck.report()
            await self._skips.tidy(has_redriven=self._redeliveries.is_busy)

    def _hurry(self, place: TopicPartition, offset: int) -> None:
        """The next call of this record is to skip it."""
        self.has_undecodable = True
        window = self.window.partitions.get(place)
        for at, record in list(window.unfinished.items()) if window else ():
            if record.offset == offset:
                self.scheduler.retry_now(place, at)

    def decoding_error(self, record: Any) -> BaseException | None:
        if not self._skips.has(record):
            return super().decoding_error(record)
        reason = self._stuck.reason_for((record.topic, record.partition), record)
        return Skipped("skipped by an operator" + (f", after {reason}" if reason else ""))

    def note_failure(
        self, partition: Hashable, offset: int, error: BaseException, attempts: int, batch_size: int
    ) -> None:
        self._stuck.note_failure(partition, offset, error, attempts, batch_size)
        if self._skips.has(self.window.partitions[partition].unfinished[offset]):
            # The request came during the call. Its batch is not in the backlog yet.
            asyncio.get_running_loop().call_soon(self.scheduler.retry_now, partition, offset)

    async def wait(self) -> bool:
        while not await self._wait_for_records():
            is_counted = self._counting is None or self._counting.done()
            if self.cursor.is_stopped or (is_counted and await self._redeliveries.is_done()):
                return False
            await asyncio.sleep(_END_CHECK_S)
        async with self._redeliveries.checking:
            return True

    async def _wait_for_records(self) -> bool:
        member = self._member
        while isinstance(ready := await member.step(None, READ_RECORDS), Rebalance):
            if ready.kind == "lost":
                await self.scheduler.release(ready.partitions, min(self._grace_s, _LOST_GRACE_S))
            if self._rebalancing is None or self._rebalancing.done():
                member.read_during(ready)
                self._rebalancing = self.scheduler.start_reader(self._rebalance(ready))
            else:
                await asyncio.wait([self._rebalancing])
        return bool(ready)

    async def _rebalance(self, rebalance: Rebalance) -> None:
        is_revoked = rebalance.kind == "revoked"
        if is_revoked:
            await self.scheduler.release(rebalance.partitions, self._grace_s)
            if self.is_lost:
                return self._member.read_during(None)
        if getattr(self._callbacks, rebalance.kind) is not None:
            await self._call_back(partial(self._callbacks.call, rebalance))
        if is_revoked and not self._member.commits_automatically:
            await self.commit(is_last=False)
        if rebalance.kind == "assigned":
            await self._skips.read()
        await self._member.finish(rebalance)
        if rebalance.kind == "assigned":
            self._redeliveries.wake()

    def count_partitions(self) -> int:
        return len(self._member.assignment)

    def wake(self) -> None:
        self._member.wake()

    def set_stalled(self, partition: Any, is_stalled: bool) -> None:
        self._member.set_stalled(partition, is_stalled)

    def _unfinished_among(self, place: Any, records: list[Any]) -> list[Any]:
        return self._member.unfinished_among(place, records)

    def deliver(self, stored: ConsumedRecord, version: int) -> "asyncio.Future[bool]":
        """Handle a redriven record in the order of its key. The result is True as soon as it is
        finished, and False if its partition is given up first."""
        place = stored.topic, stored.partition
        result: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        if self._member.work is not self or self._member.kept(TopicPartition(*place)) is None:
            result.set_result(False)
            return result
        number = next(self._numbers)
        chunk = RecordChunk.of_record(number, stored, version, self._member.options.reader.codec)
        record = chunk.decode(number)
        self.has_undecodable |= self.decoding_error(record) is not None
        self._delivered.setdefault(place, {})[number] = result
        self.scheduler.add(iter([(place, chunk, [record])]))
        return result

    def describe(self, records: Sequence[Any]) -> str:
        is_redriven = any(each.is_redriven for each in records)
        return super().describe(records) + " (redriven)" * is_redriven

    def finish(self, partition: Hashable, offsets: Sequence[int]) -> None:
        if self._delivered.get(partition) or self._skips.has_any:
            self._note_handled(partition, offsets)
        self._finish(partition, offsets)
        owned = self._member.owned(cast(TopicPartition, partition))
        if owned and owned.repetition and owned.repetition.offsets[-1] in offsets:
            self._has_repeated.set()

    async def _commit_repetitions(self) -> None:
        """After a crash, a program that stores its own offsets would not get the repeated records
        again, and their dead letters would stay."""
        while await self._has_repeated.wait():
            self._has_repeated.clear()
            await self.commit(is_last=False)

    def _note_handled(self, partition: Any, offsets: Sequence[int]) -> None:
        owned, window = self._member.owned(partition), self.window.partitions.get(partition)
        if owned is not None and window is not None:
            for record in filter(None, map(window.unfinished.get, offsets)):
                self._skips.note_finished(record)
                if record.is_redriven:
                    owned.note_redriven(
                        record, self.window.committable(partition, owned.reader.next_offset)
                    )

    def _finish(self, partition: Hashable, offsets: Sequence[int]) -> None:
        self.window.finish(partition, offsets)
        if results := self._delivered.get(partition):
            _resolve([results.pop(each) for each in offsets if each in results], True)

    async def dead_letter(
        self, partition: Any, offset: int, error: BaseException, attempts: int
    ) -> bool:
        window = self.window.partitions[partition]
        record = window.unfinished[offset]

        def is_due() -> bool:
            is_kept = self.window.partitions.get(partition) is window and not self.is_lost
            return is_kept and window.unfinished.get(offset) is record

        def finish() -> None:
            if self._letters is not None and (owned := self._member.owned(partition)) is not None:
                owned.note_letter(record)
            self._finish(partition, [offset])

        if self._letters is None:  # an operator has skipped it
            _log.warning("record_skipped", group=self.group, input=self.describe([record]))
            finish()
            await self.commit(is_last=False)
        else:
            append = self._appender(partition, offset, error, attempts)
            letter = Letter(TopicPartition(*partition), append, is_due, finish)
            await self._letters.write(letter)
            if not letter.is_finished:
                return False
        self._skips.note_finished(record)
        await self._skips.tidy(has_redriven=True)
        return True

    async def commit(self, *, is_last: bool) -> None:
        try:
            if not self.is_lost:
                await self._member.commit()
                if self._letters is not None:
                    await self._letters.rest()
                if is_last:
                    await self._stuck.report(is_last=True)
                    await self._skips.tidy(has_redriven=True)
                    await self._member.finish_recounts()
        except AssignmentLost:
            pass  # the next owner repeats the records
        except QuorumlogError as error:
            if is_last or not can_join_again(error):
                raise

    def rewind(self, partitions: Collection[Any]) -> None:
        for place in partitions:
            self._member.return_to_unfinished(place)
            self.window.forget(place)
            _resolve(self._delivered.pop(place, {}).values(), False)

    def close(self) -> None:
        super().close()
        self._member.end_work()


def _resolve(results: Iterable["asyncio.Future[bool]"], is_finished: bool) -> None:
    for result in results:
        if not result.done():
            result.set_result(is_finished)
