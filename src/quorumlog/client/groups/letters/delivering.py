"""Passes redriven dead letters to the ``work`` of the member that owns their origin partition.

One task looks for keys ``redriven/`` when the member gets partitions or is told of a redrive. A
task for each such partition then delivers one key after the other. The commits of the member remove
the finished offsets from the key.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import aclosing, suppress
from functools import partial
from typing import Any, Final

from quorumlog._base.runtime.logger import get_logger
from quorumlog._shared.handlers.source import SourceScheduler
from quorumlog.client.groups.jobs import original
from quorumlog.client.groups.joining import PARTITIONS_PER_WRITE, can_join_again, sources_of
from quorumlog.client.groups.letters.progress import Progress
from quorumlog.client.groups.letters.reading import is_of_group, records_in
from quorumlog.client.groups.member import Member
from quorumlog.client.groups.models import TopicPartition
from quorumlog.client.groups.owned import Owned
from quorumlog.client.groups.stored import StoredGroup
from quorumlog.client.models import ConsumedRecord
from quorumlog.errors import ComparisonFailed, InvariantViolation, QuorumlogError
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.deleted_events import can_delete_events, is_deleted_event
from quorumlog.protocol.group_keys import Source
from quorumlog.protocol.group_letters import origin_in
from quorumlog.protocol.job_headers import ORIGIN_VERSION
from quorumlog.protocol.topic_id import first_group_of

_log = get_logger(__name__)

_MAX_PARTITIONS: Final = 64
"""Those that deliver at a time. Each has one response in memory."""
_MAX_KEYS: Final = 50
"""Those of a partition with unfinished records."""
_MAX_HELD_BYTES: Final = 64 * 1024 * 1024
_RECORD_BYTES: Final = 2000
"""About what the objects of a delivery take."""
_RETRY_S: Final = 1.0
_REPETITION_S: Final = 0.1

Deliver = Callable[[ConsumedRecord, int], "asyncio.Future[bool]"]


class Redeliveries:
    """The redriven records of one call of ``work``.

    Attributes:
        checking: while this is locked, the scheduler must take no records from the member.
    """

    def __init__(
        self, member: Member[Any], deliver: Deliver, commit: Callable[[], Awaitable[None]]
    ) -> None:
        self.checking = asyncio.Lock()
        self._member = member
        self._services = member.services
        self._deliver = deliver
        self._commit = commit
        self._woken = asyncio.Event()
        self._woken.set()
        self._is_searching = False
        self._found: list[Source] = []
        self._running: dict[Owned, bool] = {}
        """The partitions that have a task, and whether it has to look for keys again."""
        self._held_bytes = 0
        self._released = asyncio.Event()
        self._turns = asyncio.Semaphore(_MAX_PARTITIONS)

    def wake(self) -> None:
        self._woken.set()

    async def run(self, scheduler: SourceScheduler) -> None:
        while await self._woken.wait():
            self._woken.clear()
            self._is_searching = True
            await self._keep_trying(self._search)
            self._is_searching = False
            for origin in self._found:
                if (owned := self._owned(origin)) is not None:
                    if owned not in self._running:
                        scheduler.start_reader(self._serve(owned))
                    self._running[owned] = True

    async def is_done(self) -> bool:
        """Whether nothing is left for this member, also in partitions that it may still get."""
        if self.is_busy:
            return False
        member = self._member
        numbers = {first_group_of(layout.id) for layout in member.layouts.values()}
        others = [at for at in self._found if at.number in numbers and self._owned(at) is None]
        if not others:
            return True
        try:
            stored = await StoredGroup.read(member.table)
        except QuorumlogError as error:
            if not can_join_again(error):
                raise
            return False
        if member.id is None or self.is_busy:
            return False
        # Another owner may be iterating, and so never deliver them.
        unserved = (None, member.id)
        return not any(
            stored.redriven_counts[at] and stored.member_of(at) in unserved for at in others
        )

    @property
    def is_busy(self) -> bool:
        return self._woken.is_set() or self._is_searching or bool(self._running)

    def _owned(self, origin: Source) -> Owned | None:
        """None also while a rebalance is about the partition."""
        place = TopicPartition(origin.topic, origin.partition)
        owned = self._member.kept(place)
        return owned if owned is not None and owned.source == origin else None

    async def _search(self) -> None:
        """Find the partitions with redriven records, by reading one key of each."""
        found, after = [], ""
        while page := await self._member.table.list(keys.REDRIVEN, after=after, limit=1):
            after = page[0].key
            if origin := origin_in(after):
                found.append(origin)
                after = max(after, f"{keys.REDRIVEN}{origin}/~")
        self._found = [await self._take_over(each) for each in found]

    async def _take_over(self, origin: Source) -> Source:
        """If its topic was created again, move the keys of ``origin`` to the partition that has its
        place now, provided that this member owns that. Returns that partition."""
        table, layout = self._member.table, self._member.layouts.get(origin.topic)
        if layout is None or first_group_of(layout.id) <= origin.number:
            return origin
        heir = sources_of(origin.topic, layout)[origin.partition % layout.partitions]
        prefix = f"{keys.REDRIVEN}{origin}/"
        while self._owned(heir) and (page := await table.list(prefix, limit=PARTITIONS_PER_WRITE)):
            transaction = table.transaction()
            for entry in page:
                # The order in a key is unique in the table.
                key = f"{keys.REDRIVEN}{heir}/{entry.key.removeprefix(prefix)}"
                transaction.if_revision(entry.key, entry.revision).delete(entry.key)
                transaction.put(key, entry.value)
            with suppress(ComparisonFailed):
                await transaction.commit()
        return heir

    async def _serve(self, owned: Owned) -> None:
        while self._running[owned] and self._owned(owned.source) is owned:
            self._running[owned] = False
            async with self._turns:
                await self._keep_trying(partial(self._advance, owned))
        del self._running[owned]

    async def _advance(self, owned: Owned) -> None:
        """Deliver the partition's next key, and commit. After an error, this continues with it."""
        if self._owned(owned.source) is not owned:
            return
        progress = await self._next_key(owned)
        if progress is not None and progress.undelivered:
            await self._deliver_rest(owned, progress)
        if not owned.redrives:
            return
        # Records that wait for a retry must not hold up the next key.
        pending = {each for it in owned.redrives.values() for each in it.deliveries.values()}
        done = pending = {each for each in pending if not each.done()}
        while pending and done:
            done, pending = await asyncio.wait(pending, timeout=_RETRY_S)
        if self._owned(owned.source) is not owned:
            return
        await self._commit()
        owned.drop_finished_redrives()
        if owned.redrives and not pending:  # the commit has failed
            await asyncio.sleep(_RETRY_S)
        self._running[owned] = True

    async def _next_key(self, owned: Owned) -> Progress | None:
        begun = owned.redrives
        progress = next((each for each in begun.values() if each.undelivered), None)
        if progress is None and len(begun) < _MAX_KEYS:
            prefix = f"{keys.REDRIVEN}{owned.source}/"
            page = await self._member.table.list(prefix, limit=len(begun) + 1)
            if entry := next((each for each in page if each.key not in begun), None):
                progress = Progress(entry.key, entry.value)
                owned.begin_redrive(progress)
        return progress

    def _hold(self, size_bytes: int, delivery: "asyncio.Future[bool]") -> None:
        def release(_: object) -> None:
            self._held_bytes -= size_bytes
            self._released.set()

        self._held_bytes += size_bytes
        delivery.add_done_callback(release)

    async def _deliver_rest(self, owned: Owned, progress: Progress) -> None:
        services, dead = self._services, progress.redrive.dead
        layout = await services.find(dead.topic)
        if layout is not None and dead in sources_of(dead.topic, layout):
            has_events = can_delete_events(await services.topic_config(owned.place.topic))
            letters = records_in(services, dead, layout.id, sorted(progress.undelivered))
            async with aclosing(letters):
                async for letter in letters:
                    while self._held_bytes >= _MAX_HELD_BYTES:
                        self._released.clear()
                        await self._released.wait()
                    await self._deliver_one(owned, progress, letter, has_events=has_events)
                    if self._owned(owned.source) is not owned:
                        return
        if missing := len(progress.undelivered):
            _log.warning(
                "dead_letters_deleted", group=self._member.group, topic=dead.topic, records=missing
            )
            progress.skip(progress.undelivered)

    async def _deliver_one(
        self, owned: Owned, progress: Progress, letter: ConsumedRecord, *, has_events: bool
    ) -> None:
        record = original(letter)._replace(partition=owned.place.partition)
        if not is_of_group(letter, self._member.group) or record.topic != owned.place.topic:
            return  # its topic has lost records, and has given the offset to another
        await self._wait_for_repetition(owned, record.offset)
        place = progress.redrive.dead, letter.offset, record.offset, record.timestamp_ms
        if owned.marks and owned.marks.has_ended(*place):
            return progress.skip([letter.offset])
        noted = keys.number_of(letter.headers.get(ORIGIN_VERSION))
        known = -1 if noted is None else noted
        version: int | None = known
        if has_events and record.key:
            position = owned.reader.next_offset
            version = await self._version(owned, record, known)
            if version is not None and owned.reader.next_offset != position:
                # The scheduler may have got the stream's deletion meanwhile, which must come last.
                async with self.checking:
                    version = await self._version(owned, record, known)
        if self._owned(owned.source) is owned:
            if version is None:
                progress.skip([letter.offset])
            else:
                delivery = self._deliver(record, version)
                progress.note_delivery(letter.offset, delivery)
                self._hold(_size_of(record), delivery)

    async def _wait_for_repetition(self, owned: Owned, offset: int) -> None:
        """A record that the member is about to read again must not also come as a redriven one."""
        member = self._member
        await member.end_outdated()
        while self._owned(owned.source) is owned and owned.is_repeating(offset):
            if member.first_unfinished(owned) > offset:
                await self._commit()
            if owned.is_repeating(offset):
                await asyncio.sleep(_REPETITION_S)
                await member.end_outdated()

    async def _version(self, owned: Owned, record: ConsumedRecord, known: int) -> int | None:
        """The version of an event, which earlier releases have not stored. None: it is deleted."""
        from quorumlog.log.key_index.key_reads import AsyncKeyReads

        services, topic_id = self._services, owned.reader.topic_id
        read = partial(services.keyed_calls().reads.read, record.topic, record.partition, topic_id)
        following = await AsyncKeyReads(read).first(record.key or b"", min_offset=record.offset)
        if following is not None and following.offset == record.offset:
            return following.version
        if record.value is None:
            return known  # a tombstone has no data, and its handler may still have to delete some
        find_start = partial(services.offset, owned.place, topic_id, "earliest")
        return None if await is_deleted_event(record.offset, following, find_start) else known

    async def _keep_trying(self, work: Callable[[], Awaitable[None]]) -> None:
        """Repeat ``work`` during an outage, unless the run has to end. Errors are only logged,
        because a program that cannot read its dead letters must go on with its records."""
        while True:
            try:
                return await work()
            except InvariantViolation:
                raise
            except QuorumlogError as error:
                _log.warning("dead_letters_not_read", group=self._member.group, error=str(error))
                if not (can_join_again(error) and self._member.options.follow):
                    return None
            await asyncio.sleep(_RETRY_S)


def _size_of(record: ConsumedRecord) -> int:
    parts = record.value or b"", record.key or b"", *record.headers.values()
    return _RECORD_BYTES + sum(map(len, parts))
