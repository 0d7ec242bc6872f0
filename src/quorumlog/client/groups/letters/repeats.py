"""What becomes of dead letters when a member goes back to records that its group has passed."""

from bisect import bisect_left
from contextlib import aclosing, suppress

from quorumlog.client.groups.jobs import original
from quorumlog.client.groups.joining import GroupServices
from quorumlog.client.groups.letters.reading import (
    LetterRange,
    find_ranges,
    is_repeated,
    records_in,
)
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
    """The records of a partition from ``offset`` on are about to be delivered again. Their dead
    letters end with the commit that says so, or a redrive would deliver them once more.

    Attributes:
        repeats: what :meth:`write` has stored, if the group has dead letters.
    """

    def __init__(self, table: AsyncTable[bytes], origin: Source, offset: int) -> None:
        self.repeats: Repeats | None = None
        self._table = table
        self._origin = origin
        self._offset = offset
        self._ended: dict[Source, list[int]] = {}
        """The offsets of these dead letters, which only the counts need."""

    async def find(self, services: GroupServices, group: str) -> None:
        """Search for the dead letters. If they cannot be read, the counts stay too high."""
        topic = self._origin.topic
        if not await self._table.list(f"{keys.LETTERS}{topic}/", limit=1):
            return
        try:
            for found in await find_ranges(services, self._table, topic):
                self._ended[found.dead] = await self._find_in(services, found, group)
        except InvariantViolation:
            raise
        except QuorumlogError as error:
            _log.warning("dead_letters_not_read", group=group, error=str(error))
        if count := sum(map(len, self._ended.values())):
            place = f"{topic}/{self._origin.partition}@{self._offset}"
            _log.warning("dead_letters_repeated", group=group, start=place, records=count)

    async def _find_in(self, services: GroupServices, found: LetterRange, group: str) -> list[int]:
        origin, dead = self._origin, found.dead
        repeats = repeats_in(None).with_repetition(dead, found.tally.end, self._offset)
        async with aclosing(records_in(services, dead, found.topic_id, found.offsets)) as letters:
            return [
                letter.offset
                async for letter in letters
                if found.rules.counts(dead, letter, group, origin.topic)
                and original(letter).partition == origin.partition
                and is_repeated(origin, repeats, dead, letter)
            ]

    async def write(self, transaction: AsyncTransaction[bytes]) -> None:
        transaction.delete(went_back_key(self._origin))
        tallies = await self._table.list(f"{keys.LETTERS}{self._origin.topic}/")
        if not tallies:
            return
        stored = await self._table.get(repeats_key(self._origin))
        repeats = repeats_in(stored.value if stored else None)
        for entry in tallies:
            if (parsed := parse_tally_key(entry.key)) is None:
                continue
            dead, tally = parsed[1], tally_in(entry.value)
            repeats = repeats.with_repetition(dead, tally.end, self._offset)
            ended = self._ended.get(dead, [])
            if counted := set(ended[bisect_left(ended, tally.start) :]).difference(tally.copies):
                tally = tally._replace(letters=max(tally.letters - len(counted), 0))
                transaction.if_revision(entry.key, entry.revision)
                transaction.put(entry.key, keys.encode(tally))
        transaction.put(repeats_key(self._origin), keys.encode(repeats))
        self.repeats = repeats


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
        options = ["--partition", str(origin.partition), "--to", str(skipped.start)]
        reset = command_line("quorumlog group reset {} --topic {}", group, topic, options=options)
        raise UnsafeChange(
            f"`on_assigned` seeks to offset {skipped.start} of {topic}/{origin.partition}, which "
            f"follows a redriven record, but group {group!r} has finished the records before "
            f"{skipped.stop}. If the handler stores offsets, the redrive has moved its offset "
            f"back, and records would count twice: set it to {skipped.stop}, and let the handler "
            f"never lower it. To process the records again, run `{reset}`"
        )
