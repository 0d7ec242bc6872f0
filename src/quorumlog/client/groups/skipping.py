"""An operator's request to skip a record of a consumer group, and what its member makes of it.

The request is a key, so it also waits for a member that starts later. The owner of the partition
then treats the record as if its handler had rejected it, and removes the request.
"""

import asyncio
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import Any, Final

from quorumlog.client.groups.joining import GroupServices, can_join_again, wake_members
from quorumlog.client.groups.member import Member
from quorumlog.client.groups.models import TopicPartition
from quorumlog.client.groups.owned import Owned
from quorumlog.client.groups.stored import StoredGroup
from quorumlog.client.models import ConsumedRecord
from quorumlog.coordination.table import AsyncTable
from quorumlog.errors import ComparisonFailed, InvalidArgument, QuorumlogError
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.group_keys import Source
from quorumlog.protocol.stuck_records import (
    MAX_SKIPS,
    SKIP_TTL_S,
    Skip,
    encode_skips,
    skip_key,
    skips_in,
)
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
    skips = {Skip(offset, True)} if stored.redriven_counts[source] else set()
    if offset >= stored.positions.get(source, 0):
        skips.add(Skip(offset, False))
    if not skips:
        raise InvalidArgument(f"group {group!r} has already finished record {place}@{offset}")
    await _change(table, source, added=skips)
    await wake_members(table, source.topic)
    deadline_s = asyncio.get_running_loop().time() + _ANSWER_S
    while stored.has_native_owner(source) and asyncio.get_running_loop().time() < deadline_s:
        await asyncio.sleep(_POLL_S)
        entry = await table.get(skip_key(source))
        if entry is None or skips.isdisjoint(skips_in(entry.value)):
            return True
    return False


async def _change(
    table: AsyncTable[bytes],
    source: Source,
    added: Collection[Skip] = (),
    removed: Collection[Skip] = (),
) -> None:
    key = skip_key(source)
    while True:
        entry = await table.get(key)
        skips = skips_in(entry.value if entry else None).union(added).difference(removed)
        if len(skips) > MAX_SKIPS:
            raise InvalidArgument(
                f"{MAX_SKIPS} records of {source.topic}/{source.partition} wait to be skipped, "
                "which is the limit: start a member with `work`, or reset the group"
            )
        transaction = table.transaction().if_revision(key, entry.revision if entry else 0)
        if skips:
            transaction.put(key, encode_skips(skips), ttl_s=SKIP_TTL_S)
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
        self._requests: dict[Owned, set[Skip]] = {}
        self._over: dict[Owned, set[Skip]] = {}
        """Those whose records are finished, until the table no longer has them."""
        self._is_outdated = False
        self._changing = asyncio.Lock()

    @property
    def has_any(self) -> bool:
        return bool(self._requests)

    def has(self, record: ConsumedRecord[Any]) -> bool:
        if not self._requests or (owned := self._owner_of(record)) is None:
            return False
        return (record.offset, record.is_redriven) in self._requests.get(owned, ())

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
                    self._requests[owned] = skips_in(entry.value) - self._over.get(owned, set())
                    self._end_passed(owned, has_redriven=True)
                    for skip in sorted(
                        self._requests.get(owned, set()) - earlier.get(owned, set())
                    ):
                        self._on_request(owned.place, skip.offset)

    def note_finished(self, record: ConsumedRecord[Any]) -> None:
        """A later delivery of ``record`` must not find its request."""
        if self.has(record) and (owned := self._owner_of(record)) is not None:
            self._end(owned, {Skip(record.offset, False), Skip(record.offset, True)})

    async def tidy(self, *, has_redriven: bool) -> None:
        """Remove the requests for finished records from the table."""
        if self._is_outdated:
            await self.read()
        for owned in list(self._requests):
            if self._member.owned(owned.place) is owned:
                self._end_passed(owned, has_redriven=has_redriven)
            else:
                del self._requests[owned]
        if not self._over:
            return
        async with self._changing:
            for owned, skips in list(self._over.items()):
                try:
                    await _change(self._member.table, owned.source, removed=skips)
                except QuorumlogError as error:
                    if can_join_again(error):
                        return
                    raise
                if self._over[owned] is skips:
                    del self._over[owned]

    def _end_passed(self, owned: Owned, *, has_redriven: bool) -> None:
        def is_passed(skip: Skip) -> bool:
            if skip.is_redriven:
                return not has_redriven
            position = min(owned.committed, owned.requested)
            return skip.offset < position or owned.committed_finished.covers(skip.offset)

        self._end(owned, set(filter(is_passed, self._requests[owned])))

    def _end(self, owned: Owned, skips: set[Skip]) -> None:
        if skips:
            self._over[owned] = self._over.get(owned, set()) | skips
        self._requests[owned] -= skips
        if not self._requests[owned]:
            del self._requests[owned]

    def _owner_of(self, record: ConsumedRecord[Any]) -> Owned | None:
        return self._member.owned(TopicPartition(record.topic, record.partition))
