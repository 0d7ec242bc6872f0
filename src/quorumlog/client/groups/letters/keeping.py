"""Keeps what is known of dead letters when a group drops their topic, or is deleted.

Redriven records that are not finished become dead letters again. What is finished must not, also
for a later group with the same name. So a checkpoint in the dead-letter topic takes over from the
table: the dead letters before it are finished.
"""

from collections import defaultdict
from collections.abc import Collection, Container
from contextlib import aclosing, suppress

from quorumlog._base.program_warnings import warn_of_loss
from quorumlog.client.groups.jobs import original
from quorumlog.client.groups.joining import GroupServices, position_key, sources_of
from quorumlog.client.groups.letters.reading import (
    LetterRange,
    find_ranges,
    is_of_group,
    records_in,
)
from quorumlog.client.groups.stored import StoredGroup
from quorumlog.client.routing.routes import TopicLayout
from quorumlog.coordination.table import AsyncTable
from quorumlog.errors import ComparisonFailed, PermissionDenied
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.group_keys import Source
from quorumlog.protocol.group_letters import (
    MAX_COPIES,
    Redrive,
    Tally,
    origin_in,
    tally_in,
    tally_key,
)
from quorumlog.protocol.names import dead_letter_topic, redriven_checkpoint


async def take_back_redrives(table: AsyncTable[bytes], group: str, topic: str) -> None:
    """Let the unfinished, redriven records of a consumer group count as dead letters. The caller
    then deletes their keys. It can be repeated."""
    unfinished: dict[Source, set[int]] = defaultdict(set)
    for entry in await table.list(f"{keys.REDRIVEN}{topic}/"):
        if origin_in(entry.key) and (redrive := keys.decode(Redrive, entry.value)):
            unfinished[redrive.dead].update(redrive.offsets)
    for dead, offsets in unfinished.items():
        key = tally_key(topic, dead)
        while offsets:
            stored = await table.get(key)
            tally = _with_letters(tally_in(stored.value if stored else None), offsets)
            kept = keys.encode(tally._replace(copies=tally.copies[:MAX_COPIES]))
            with suppress(ComparisonFailed):
                transaction = table.transaction().if_revision(key, stored.revision if stored else 0)
                await transaction.put(key, kept).commit()
                if len(tally.copies) > MAX_COPIES:
                    _warn(group, dead, tally.copies[MAX_COPIES], "there are too many to note")
                break


def _with_letters(tally: Tally, offsets: Collection[int]) -> Tally:
    copies = set(tally.copies)
    returned = sum(each < tally.start or each in copies for each in offsets)
    start = min(tally.start, *offsets)
    copies.update(range(start, tally.start))
    end = max(tally.end, max(offsets) + 1)
    return Tally(start, end, tally.letters + returned, sorted(copies.difference(offsets)))


async def keep_group_progress(
    services: GroupServices, table: AsyncTable[bytes], group: str
) -> None:
    """Call this before a consumer group is deleted."""
    for topic in (await StoredGroup.read(table)).tallies:
        await take_back_redrives(table, group, topic)
    for topic, tallies in (await StoredGroup.read(table)).tallies.items():
        # Without access to a dead-letter topic, the tallies have to do.
        progress = {dead: (each.start, bool(each.copies)) for dead, each in tallies.items()}
        with suppress(PermissionDenied):
            for found in await find_ranges(services, table, topic):
                progress[found.dead] = await _first_letter(services, found, group, topic)
        for dead, (start, has_later) in progress.items():
            await _keep(services, group, topic, dead, start, has_later=has_later)


async def _first_letter(
    services: GroupServices, found: LetterRange, group: str, topic: str
) -> tuple[int, bool]:
    """The offset of the first dead letter that counts, and whether a later one does not."""
    first, copies = None, set(found.tally.copies)
    async with aclosing(records_in(services, found.dead, found.topic_id, found.offsets)) as records:
        async for record in records:
            if record.offset not in copies and found.rules.counts(found.dead, record, group, topic):
                first = record.offset if first is None else first
            elif (
                first is not None and is_of_group(record, group) and original(record).topic == topic
            ):
                return first, True
    return found.offsets.stop if first is None else first, False


async def keep_queue_progress(
    services: GroupServices, stored: StoredGroup, group: str, topics: Container[str]
) -> None:
    """Call this before a queue forgets ``topics``."""
    for topic in (each for each in stored.settings if each in topics):
        for dead, end in stored.redriven.items():
            if dead.topic == dead_letter_topic(topic, group) and dead in stored.progress:
                progress = stored.progress[dead]
                start = min(progress.oldest, end)
                has_later = min(progress.position, end) - start > progress.pending
                has_later |= any(each.stop > start for each in progress.picked)
                await _keep(services, group, topic, dead, start, has_later=has_later)


async def _keep(
    services: GroupServices, group: str, topic: str, dead: Source, start: int, *, has_later: bool
) -> None:
    """``has_later``: some dead letters after ``start`` are finished too."""
    try:
        layout = await services.find(dead.topic)
        if layout is None or dead not in sources_of(dead.topic, layout):
            return
        if start:
            name, offsets = redriven_checkpoint(group, topic), {dead.partition: start}
            await services.client_state().commit_in(
                layout.id, dead.topic, name, offsets, True, None
            )
    except PermissionDenied:
        if start or has_later:
            _warn(group, dead, 0, "this client may not read that topic")
        return
    if has_later:
        _warn(group, dead, start, "one that still counts precedes them")


def _warn(group: str, dead: Source, offset: int, reason: str) -> None:
    warn_of_loss(
        f"if group {group!r} reads its topic again, the dead letters in {dead.topic}/"
        f"{dead.partition} from offset {offset} on may count again although they are finished or "
        f"discarded, because {reason}: check them before the next redrive",
        may_raise=False,
    )


async def kept_starts(
    services: GroupServices, group: str, topics: Collection[str], name: str, layout: TopicLayout
) -> dict[tuple[str, Source], int]:
    """For each of the origin ``topics`` and each partition of the dead-letter topic ``name``: the
    offset before which an earlier group of this name has finished the dead letters."""
    sources = sources_of(name, layout)
    with suppress(PermissionDenied):
        checkpoints = await services.client_state().checkpoints(name)
        return {
            (topic, sources[partition]): offset
            for topic in topics
            for partition, offset in checkpoints.get(redriven_checkpoint(group, topic), {}).items()
            if partition < len(sources)
        }
    return {}


async def take_over_queue_progress(
    services: GroupServices, table: AsyncTable[bytes], group: str, topic: str, layout: TopicLayout
) -> None:
    """Let a queue that is new in ``topic`` begin after the dead letters that are finished.
    ``layout`` is that of its dead-letter topic."""
    name = dead_letter_topic(topic, group)
    for (_, dead), start in (await kept_starts(services, group, [topic], name, layout)).items():
        key, offset = f"{keys.REDRIVE}{dead}", b"%d" % start
        with suppress(ComparisonFailed):  # it is not new
            transaction = table.transaction().if_absent(key).put(key, offset)
            await transaction.put(position_key(dead), offset).commit()
