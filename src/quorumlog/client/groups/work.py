"""A member of a consumer group as the source of ``work`` (``handlers/source.py``)."""

import asyncio
from collections.abc import Collection, Hashable, Iterable, Sequence
from functools import partial
from itertools import count
from typing import Any, Final, cast

from quorumlog.client.consuming.chunks import RecordChunk
from quorumlog.client.consuming.work import TopicSource
from quorumlog.client.groups.joining import can_join_again
from quorumlog.client.groups.letters.counting import LetterCounter
from quorumlog.client.groups.letters.delivering import Redeliveries
from quorumlog.client.groups.member import Callbacks, Member, Rebalance
from quorumlog.client.groups.models import TopicPartition
from quorumlog.client.models import ConsumedRecord
from quorumlog.errors import AssignmentLost, QuorumlogError
from quorumlog.handlers.read_ahead import READ_RECORDS
from quorumlog.handlers.source import CallBack, Runner

_LOST_GRACE_S: Final = 1.0
"""Handlers of lost partitions can finish nothing. But one whose transaction has caused the loss
needs a moment to raise its error."""
_END_CHECK_S: Final = 0.05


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
        self._counter: LetterCounter | None = None
        self._counting: asyncio.Task[None] | None = None

    @property
    def is_lost(self) -> bool:
        return self._member.is_lost

    def attach(self, runner: Runner, call_back: CallBack) -> None:
        self._member.begin_work(self, letters=self)
        super().attach(runner, call_back)

    def note_redrive(self) -> None:
        self._redeliveries.wake()

    async def count_dead_letters(self) -> None:
        if self._counter is not None:
            await self._counter.flush()

    def _reads(self, topic: str) -> bool:
        return self._member.reads(topic)

    async def open(self) -> None:
        member = self._member
        await super().open()
        await member.open()
        self.runner.set_paused(member.paused, True)  # for redriven records
        if (topic := self._dead_letter_topic) is not None:
            self._counter = LetterCounter(member.services, member.table, member.group, topic)
            self._counting = self.runner.beside_reading(self._counter.count_earlier(member.reads))
        self.runner.beside_reading(self._redeliveries.run(self.runner))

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
                await self.runner.release(ready.partitions, min(self._grace_s, _LOST_GRACE_S))
                if self._counter is not None:
                    self._counter.forget()
            if self._rebalancing is None or self._rebalancing.done():
                member.read_during(ready)
                self._rebalancing = self.runner.beside_reading(self._rebalance(ready))
            else:
                await asyncio.wait([self._rebalancing])
        return bool(ready)

    async def _rebalance(self, rebalance: Rebalance) -> None:
        is_revoked = rebalance.kind == "revoked"
        if is_revoked:
            await self.runner.release(rebalance.partitions, self._grace_s)
            if self.is_lost:
                return self._member.read_during(None)
        if getattr(self._callbacks, rebalance.kind) is not None:
            await self._call_back(partial(self._callbacks.call, rebalance))
        if is_revoked and not self._member.commits_automatically:
            await self.commit(is_last=False)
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
        """Handle a redriven record in the lane of its key. The result is True as soon as it is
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
        self.runner.add(iter([(place, chunk, [record])]))
        return result

    def describe(self, records: Sequence[Any]) -> str:
        def is_redriven(record: ConsumedRecord[Any]) -> bool:
            place = record.topic, record.partition
            if not self._delivered.get(place):
                return False
            return record.offset not in self.window.partitions[place].unfinished

        return super().describe(records) + " (redriven)" * any(map(is_redriven, records))

    def finish(self, partition: Hashable, offsets: Sequence[int]) -> None:
        self.window.finish(partition, offsets)
        if results := self._delivered.get(partition):
            _resolve([results.pop(each) for each in offsets if each in results], True)

    async def dead_letter(
        self, chunk: RecordChunk, offset: int, error: BaseException, attempts: int
    ) -> None:
        counter = cast("LetterCounter", self._counter)
        await counter.prepare()
        await counter.note(*await self._append_letter(chunk, offset, error, attempts))

    async def commit(self, *, is_last: bool) -> None:
        try:
            if not self.is_lost:
                await self._member.commit()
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
