"""Protects a program that stores the offset after each record, and seeks there in ``on_assigned``.

A redriven record has its old offset, so such a program lowers what it has stored. At its next start
it would process all records from there on again.
"""

from contextlib import aclosing, suppress

from quorumlog._base.quoting import command_line
from quorumlog.client.groups.jobs import original
from quorumlog.client.groups.joining import GroupServices
from quorumlog.client.groups.letters.reading import find_ranges, records_in
from quorumlog.coordination.table import AsyncTable
from quorumlog.errors import PermissionDenied, UnsafeChange
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.group_keys import Source
from quorumlog.protocol.group_letters import Marks, tally_in


async def check_seek(
    services: GroupServices,
    table: AsyncTable[bytes],
    group: str,
    origin: Source,
    marks: Marks | None,
    passed: range,
) -> None:
    """Raise UnsafeChange if a seek back over the offsets ``passed`` goes to just after a redriven
    record, although handlers have finished later ones."""
    is_lowered = (
        marks is not None
        and marks.after_redriven == passed.start
        and (passed.stop > marks.end or marks.redriven_end > passed.start)
    )
    if not is_lowered:
        # A killed member and release 0.7 have not noted their redriven records.
        has_noted = marks is not None and marks.redriven_end > 0
        if not has_noted or await table.list(f"{keys.REDRIVEN}{origin}/", limit=1):
            is_lowered = await _search(services, table, group, origin, passed)
    if is_lowered:
        reset = command_line(
            "quorumlog group reset {} --topic {} --partition {} --to {}",
            *(group, origin.topic, str(origin.partition), str(passed.start)),
        )
        raise UnsafeChange(
            f"`on_assigned` seeks back to offset {passed.start} of {origin.topic}/"
            f"{origin.partition}, which follows a redriven record. If your database has the "
            "results of later records, the handler has lowered its offset, and they would count "
            f"twice: set it to the offset after the last of them (the group is at "
            f"{passed.stop}), and never lower it. If they are missing, as after a restore, run "
            f"`{reset}`"
        )


async def _search(
    services: GroupServices, table: AsyncTable[bytes], group: str, origin: Source, passed: range
) -> bool:
    """Whether the record before ``passed`` was redriven, and one in it was never given up."""
    topic = origin.topic
    tallies = [tally_in(each.value) for each in await table.list(f"{keys.LETTERS}{topic}/")]
    if not any(each.start or each.copies for each in tallies):
        return False
    follows_redriven, given_up = False, set()
    with suppress(PermissionDenied):  # then it has got no redriven record either
        for found in await find_ranges(services, table, topic):
            offsets, copies = range(found.log_start, found.offsets.stop), set(found.tally.copies)
            async with aclosing(records_in(services, found.dead, found.topic_id, offsets)) as read:
                async for letter in read:
                    record = original(letter)
                    is_own = record.partition == origin.partition
                    if not (is_own and found.rules.counts(found.dead, letter, group, topic)):
                        continue
                    if record.offset in passed:
                        given_up.add(record.offset)
                    elif letter.offset < found.tally.start or letter.offset in copies:
                        follows_redriven |= record.offset == passed.start - 1
    return follows_redriven and len(given_up) < len(passed)
