"""Tells which finished ranges of a consumer group a new owner of their partition can trust.

A member of this release ends the ranges before it delivers a record that they cover. An *older*
member, of a release before 0.8 or of Kafka's protocol, may deliver one and leave no trace but its
join. So the key ``generation``, which each join writes, has the revision after which ranges count.
Older members write it empty, and it stays so until the last of them has left.
"""

from contextlib import suppress

from quorumlog.coordination.models import Entry
from quorumlog.coordination.table import AsyncTable
from quorumlog.coordination.transactions import AsyncTransaction
from quorumlog.errors import ComparisonFailed
from quorumlog.protocol import group_keys as keys


def is_trusted(stored: Entry[bytes], generation: Entry[bytes] | None) -> bool:
    """Whether no older member can have had the partition since a commit wrote ``stored``."""
    after = None if generation is None else keys.number_of(generation.value)
    return after is not None and stored.revision > after


async def next_generation(table: AsyncTable[bytes]) -> AsyncTransaction[bytes]:
    """A transaction that writes ``generation``. It fails if an older member joins meanwhile."""
    entries = await table.get_many([keys.GENERATION, keys.CHECKS_RANGES])
    generation, transaction = entries.get(keys.GENERATION), table.transaction()
    if generation is not None and generation.value:
        transaction.if_value(keys.GENERATION, generation.value)
        return transaction.put(keys.GENERATION, generation.value)
    transaction.put(keys.CHECKS_RANGES, b"")
    members = await table.list(keys.MEMBER)
    if _has_older(members):
        return transaction.put(keys.GENERATION, b"")
    last_join = 0 if generation is None else generation.revision
    # In an upgrade, the ranges that release 0.7 has stored after its last join still count.
    after = members.revision if keys.CHECKS_RANGES in entries else last_join
    return transaction.if_revision(keys.GENERATION, last_join).put(keys.GENERATION, b"%d" % after)


async def note_departure(table: AsyncTable[bytes]) -> None:
    """Let new ranges count again if no older member is left, without waiting for the next join."""
    if not _has_older(await table.list(keys.MEMBER)):
        with suppress(ComparisonFailed):  # the member that was faster has looked too
            await (await next_generation(table)).commit()


def _has_older(members: list[Entry[bytes]]) -> bool:
    return any(keys.decode(keys.CheckingMember, each.value) is None for each in members)
