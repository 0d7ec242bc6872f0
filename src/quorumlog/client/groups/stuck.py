"""Tells the group which records hold up the ``work`` of a member, and why, for ``describe``."""

from collections.abc import Hashable
from contextlib import suppress
from heapq import nsmallest
from typing import Any, Final, NamedTuple

from quorumlog._shared.handlers.failures import postponement, reason_of
from quorumlog._shared.handlers.source import Source
from quorumlog.client.groups.member import Member
from quorumlog.client.groups.models import TopicPartition
from quorumlog.client.models import ConsumedRecord
from quorumlog.errors import QuorumlogError
from quorumlog.protocol.group_keys import MAX_REASON_BYTES
from quorumlog.protocol.stuck_records import IN_A_BATCH, MAX_STUCK, Stuck, encode_stuck, stuck_key

_STUCK_MS: Final = 1000
"""Most failures pass sooner, and are not worth a write."""
_SLOW_S: Final = 10.0
_REFRESH_MS: Final = 5000
"""Between two writes that name the same records."""
_MAX_NAMED: Final = 500


class _Failure(NamedTuple):
    attempts: int
    since_ms: int
    reason: str


class StuckRecords:
    """The report of one call of ``work``. Offsets are those of its window."""

    def __init__(self, member: Member[Any], source: Source) -> None:
        self._member = member
        self._source = source
        self._now_ms = member.services.tables.clock.wall_ms
        self._failures: dict[Hashable, dict[int, _Failure]] = {}
        self._stored: tuple[int | None, list[Stuck]] = None, []
        """The member that has written the last report, and that report."""
        self._stored_ms = 0

    def note_failure(
        self, partition: Hashable, offset: int, error: BaseException, attempts: int, batch_size: int
    ) -> None:
        record = self._source.window.partitions[partition].unfinished[offset]
        reason = reason_of(postponement(error) or error, record.headers)
        if batch_size > 1:
            reason = f"{IN_A_BATCH} {batch_size} records: {reason}"
        failures = self._failures.setdefault(partition, {})
        since_ms = failures[offset].since_ms if offset in failures else self._now_ms()
        failures[offset] = _Failure(attempts, since_ms, _shortened(reason))

    def reason_for(self, partition: Hashable, record: ConsumedRecord[Any]) -> str | None:
        """That of the last failure of ``record``, unless it is a redriven one."""
        failure = self._failures.get(partition, {}).get(record.offset)
        return None if failure is None else failure.reason

    async def report(self, *, is_last: bool = False) -> None:
        """Write the member's key if it has changed. A failed write is repeated by the next call."""
        member, token = self._member, self._member.id
        records = [] if is_last else self._find()
        stored = self._stored[1] if self._stored[0] == token else []
        is_recent = self._now_ms() < self._stored_ms + _REFRESH_MS
        if (
            token is None
            or records == stored
            or (is_recent and _places(records) == _places(stored))
        ):
            return
        self._stored_ms = self._now_ms()
        with suppress(QuorumlogError):
            if records:
                await member.table.put(stuck_key(token), encode_stuck(records), lease=token)
            else:
                await member.table.delete(stuck_key(token))
            self._stored = token, records

    def _find(self) -> list[Stuck]:
        now_ms, windows = self._now_ms(), self._source.window.partitions
        self._failures = {
            partition: {
                at: it for at, it in failures.items() if at in windows[partition].unfinished
            }
            for partition, failures in self._failures.items()
            if partition in windows
        }
        found = {partition: dict(failures) for partition, failures in self._failures.items()}
        for partition, offset, running_s in self._source.scheduler.slow_calls(_SLOW_S):
            failures = found.setdefault(partition, {})
            since_ms = now_ms - round(running_s * 1000)
            first = failures.get(offset, _Failure(0, since_ms - since_ms % 1000, ""))
            failures[offset] = first._replace(reason="its handler has not returned")
        by_partition = [self._oldest(*each, now_ms) for each in found.items()]
        # If there are too many, each partition keeps its first.
        ranked = [some[at] for at in range(MAX_STUCK) for some in by_partition if at < len(some)]
        return ranked[:_MAX_NAMED]

    def _oldest(self, partition: Any, failures: dict[int, _Failure], now_ms: int) -> list[Stuck]:
        owned = self._member.owned(TopicPartition(*partition))
        window = self._source.window.partitions.get(partition)
        if owned is None or window is None:
            return []
        lasting = (at for at, each in failures.items() if each.since_ms + _STUCK_MS <= now_ms)
        return [
            Stuck(str(owned.source), record.offset, *failures[offset], record.is_redriven)
            for offset in nsmallest(MAX_STUCK, lasting)
            if (record := window.unfinished.get(offset)) is not None
        ]


def _shortened(reason: str) -> str:
    return reason.encode(errors="replace")[:MAX_REASON_BYTES].decode(errors="ignore")


def _places(records: list[Stuck]) -> list[tuple[str, int]]:
    return [(each.source, each.offset) for each in records]
