"""An operator's request to skip a record of a consumer group, and what its member makes of it.

The request is a key, so it also waits for a member that starts later. The owner of the partition
then treats the record as if its handler had rejected it, and removes the request.
"""

import asyncio
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import Any, Final

from quorumlog.client.groups.joining import GroupServices, can_join_again, wake_members
from quorumlog.client.groups.member import Member, Owned
from quorumlog.client.groups.models import TopicPartition
from quorumlog.client.groups.stored import StoredGroup
from quorumlog.client.models import ConsumedRecord
from quorumlog.coordination.table import AsyncTable
from quorumlog.errors import ComparisonFailed, InvalidArgument, QuorumlogError
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.group_keys import Source
from quorumlog.protocol.stuck_records import MAX_SKIPS, encode_skips, skip_key, skips_in
from quorumlog.protocol.topic_id import TopicId

_ANSWER_S: Final = 5.0
_POLL_S: Final = 0.05


async def request_skip(
    services: GroupServices,
    table: AsyncTable[bytes],
    group: str,
    source: Source,
    topic_id: TopicId,
    offset: int,
) -> bool:
    """Returns whether the record is finished after a moment."""
    stored, place = await StoredGroup.read(table), f"{source.topic}/{source.partition}"
    if source._replace(partition=0) not in stored.positions:
        raise InvalidArgument(f"group {group!r} does not read topic {source.topic!r}")
    end = await services.fetches.end(source.topic, source.partition, topic_id)
    if offset >= end:
        raise InvalidArgument(f"{place} has no record {offset}: it ends at offset {end}")
    if offset < stored.positions.get(source, 0) and not stored.redriven_counts[source]:
        raise InvalidArgument(f"group {group!r} has already finished record {place}@{offset}")
    await _change(table, source, added=[offset])
    await wake_members(table, source.topic)
    deadline_s = asyncio.get_running_loop().time() + _ANSWER_S
    while source in stored.owners and asyncio.get_running_loop().time() < deadline_s:
        await asyncio.sleep(_POLL_S)
        entry = await table.get(skip_key(source))
        if entry is None or offset not in skips_in(entry.value):
            return True
    return False


async def _change(
    table: AsyncTable[bytes],
    source: Source,
    added: Collection[int] = (),
    removed: Collection[int] = (),
) -> None:
    key = skip_key(source)
    while True:
        entry = await table.get(key)
        offsets = skips_in(entry.value if entry else None).union(added).difference(removed)
        if len(offsets) > MAX_SKIPS:
            raise InvalidArgument(
                f"{MAX_SKIPS} records of {source.topic}/{source.partition} wait to be skipped, "
                "which is the limit: start a member with `work`, or reset the group"
            )
        transaction = table.transaction().if_revision(key, entry.revision if entry else 0)
        if offsets:
            transaction.put(key, encode_skips(offsets))
        else:
            transaction.delete(key)
        with suppress(ComparisonFailed):
            await transaction.commit()
            return


class Skips:
    """The requests for the partitions of one call of ``work``."""

    def __init__(
        self, member: Member[Any], on_request: Callable[[TopicPartition, int], None]
    ) -> None:
        self._member = member
        self._on_request = on_request
        self._requests: dict[Owned, set[int]] = {}
        self._is_outdated = False
        self._changing = asyncio.Lock()

    def has(self, record: ConsumedRecord[Any]) -> bool:
        if not self._requests:
            return False
        owned = self._member.owned(TopicPartition(record.topic, record.partition))
        return owned is not None and record.offset in self._requests.get(owned, ())

    async def read(self) -> None:
        """Call this before the first record of a partition. After an outage, ``tidy`` does."""
        async with self._changing:
            self._is_outdated = True
            try:
                entries = await self._member.table.list(keys.SKIP)
            except QuorumlogError as error:
                if can_join_again(error):
                    return
                raise
            self._is_outdated, earlier, self._requests = False, self._requests, {}
            for entry in entries:
                source = Source.parse(entry.key.removeprefix(keys.SKIP))
                owned = source and self._member.owned(
                    TopicPartition(source.topic, source.partition)
                )
                if owned and owned.source == source:
                    self._requests[owned] = skips_in(entry.value)
                    for offset in sorted(self._requests[owned].difference(earlier.get(owned, ()))):
                        self._on_request(owned.place, offset)

    async def note_finished(self, record: ConsumedRecord[Any]) -> None:
        """``record`` is committed. A redrive must not find the request."""
        owned = self._member.owned(TopicPartition(record.topic, record.partition))
        if owned is not None and self.has(record):
            await self._remove(owned, {record.offset})

    async def tidy(self, *, has_redriven: bool) -> None:
        """Remove the requests for records that a handler has finished meanwhile."""
        if self._is_outdated:
            await self.read()
        for owned, offsets in list(self._requests.items()):
            if self._member.owned(owned.place) is not owned:
                del self._requests[owned]
            elif not has_redriven:
                covers = owned.committed_finished.covers
                await self._remove(
                    owned, {at for at in offsets if at < owned.committed or covers(at)}
                )

    async def _remove(self, owned: Owned, offsets: set[int]) -> None:
        if not offsets:
            return
        async with self._changing:
            self._requests.get(owned, set()).difference_update(offsets)
            try:
                await _change(self._member.table, owned.source, removed=offsets)
            except QuorumlogError as error:
                if not can_join_again(error):
                    raise
                self._is_outdated = True
