"""What becomes of dead letters when a member goes back to records that its group has passed."""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Mapping
from contextlib import aclosing, suppress

from quorumlog.client.groups.jobs import original
from quorumlog.client.groups.joining import GroupServices
from quorumlog.client.groups.letters.reading import (
    LetterRange,
    find_ranges,
    is_repeated,
    records_in,
)
from quorumlog.client.models import ConsumedRecord
from quorumlog.coordination.table import AsyncTable
from quorumlog.coordination.transactions import AsyncTransaction
from quorumlog.errors import InvariantViolation, PermissionDenied, QuorumlogError, UnsafeChange
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.group_keys import Source
from quorumlog.protocol.group_letters import (
    Repeats,
    parse_tally_key,
    repeats_in,
    repeats_key,
    tally_in,
    went_back_key,
)
from quorumlog.quoting import command_line
from quorumlog.runtime.logger import get_logger

_log = get_logger(__name__)


class Repetition:
    """Records of a partition are about to be delivered again. Their dead letters end with the
    commit that says so, or a redrive would deliver them once more.

    Attributes:
        offset: that of the first such record. None: no dead letter ends.
        ended: the offsets of their dead letters, which only the counts need.
        repeats: what :meth:`write` has stored, if anything.
    """

    def __init__(self, table: AsyncTable[bytes], origin: Source) -> None:
        self.origin = origin
        self.offset: int | None = None
        self.ended: dict[Source, list[int]] = defaultdict(list)
        self.repeats: Repeats | None = None
        self._table = table

    def note_letter(self, found: LetterRange, letter: ConsumedRecord) -> None:
        if self.offset is not None:
            repeats = Repeats([str(found.dead)], [found.tally.end], [self.offset])
            if is_repeated(self.origin, repeats, found.dead, letter):
                self.ended[found.dead].append(letter.offset)

    async def write(self, transaction: AsyncTransaction[bytes]) -> None:
        transaction.delete(went_back_key(self.origin))
        if self.offset is None:
            return
        tallies = await self._table.list(f"{keys.LETTERS}{self.origin.topic}/")
        stored = await self._table.get(repeats_key(self.origin))
        repeats = repeats_in(stored.value if stored else None)
        for entry in tallies:
            if (parsed := parse_tally_key(entry.key)) is None:
                continue
            dead, tally = parsed[1], tally_in(entry.value)
            repeats = repeats.with_repetition(dead, tally.end, self.offset)
            ended = self.ended.get(dead, [])
            if counted := set(ended[bisect_left(ended, tally.start) :]).difference(tally.copies):
                tally = tally._replace(letters=max(tally.letters - len(counted), 0))
                transaction.if_revision(entry.key, entry.revision)
                transaction.put(entry.key, keys.encode(tally))
        transaction.put(repeats_key(self.origin), keys.encode(repeats))
        self.repeats = repeats


async def find_repetitions(
    services: GroupServices, table: AsyncTable[bytes], group: str, starts: Mapping[Source, int]
) -> dict[Source, Repetition]:
    """Prepare for going back to ``starts``. If the dead letters cannot be read, they end all the
    same, and their counts stay too high."""
    repetitions = {origin: Repetition(table, origin) for origin in starts}
    for topic in sorted({origin.topic for origin in starts}):
        if not await table.list(f"{keys.LETTERS}{topic}/", limit=1):
            continue
        own = {at.partition: each for at, each in repetitions.items() if at.topic == topic}
        try:
            present = await services.fetches.offsets(topic)
            for partition in own.keys() & present.keys():
                # The dead letter of a deleted record is its only copy.
                own[partition].offset = max(starts[own[partition].origin], present[partition].start)
            await _search(services, table, group, topic, own)
        except InvariantViolation:
            raise
        except QuorumlogError as error:
            _log.warning("dead_letters_not_read", group=group, error=str(error))
        if count := sum(len(some) for each in own.values() for some in each.ended.values()):
            _log.warning("dead_letters_repeated", group=group, topic=topic, records=count)
    return repetitions


async def _search(
    services: GroupServices,
    table: AsyncTable[bytes],
    group: str,
    topic: str,
    by_partition: Mapping[int, Repetition],
) -> None:
    for found in await find_ranges(services, table, topic):
        async with aclosing(
            records_in(services, found.dead, found.topic_id, found.offsets)
        ) as read:
            async for letter in read:
                repetition = by_partition.get(original(letter).partition)
                if repetition and found.rules.counts(found.dead, letter, group, topic):
                    repetition.note_letter(found, letter)


async def check_stored_offset(
    services: GroupServices, table: AsyncTable[bytes], group: str, origin: Source, skipped: range
) -> None:
    """Raise UnsafeChange if a new owner that seeks back over the offsets ``skipped`` has probably
    stored the offset after a redriven record, and would process finished records again."""
    topic = origin.topic
    tallies = await table.list(f"{keys.LETTERS}{topic}/")
    if not any(tally_in(each.value).start or tally_in(each.value).copies for each in tallies):
        return
    follows_redriven, unhandled = False, set()
    with suppress(PermissionDenied):  # then it has got no redriven record either
        for found in await find_ranges(services, table, topic):
            offsets = range(found.log_start, found.offsets.stop)
            copies = set(found.tally.copies)
            async with aclosing(records_in(services, found.dead, found.topic_id, offsets)) as read:
                async for letter in read:
                    record = original(letter)
                    is_own = record.partition == origin.partition
                    if not (is_own and found.rules.counts(found.dead, letter, group, topic)):
                        continue
                    if letter.offset < found.tally.start or letter.offset in copies:
                        follows_redriven |= record.offset + 1 == skipped.start
                    elif record.offset in skipped:
                        unhandled.add(record.offset)
    if follows_redriven and len(unhandled) < len(skipped):
        reset = command_line(
            "quorumlog group reset {} --topic {} --partition {} --to {}",
            *(group, topic, str(origin.partition), str(skipped.start)),
        )
        raise UnsafeChange(
            f"`on_assigned` seeks to offset {skipped.start} of {topic}/{origin.partition}, which "
            f"follows a redriven record, but group {group!r} has finished the records before "
            f"{skipped.stop}. If the handler stores offsets, the redrive has moved its offset "
            f"back, and records would count twice: set it to {skipped.stop}, and let the handler "
            f"never lower it. To process the records again, run `{reset}`"
        )
