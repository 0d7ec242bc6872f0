"""Changes of positions by callers that are not members: tools, and consumers that assign.

Such an *outsider* must not change a position that a member of the consumer group is using. So
OffsetCommit and OffsetDelete first read the members from the group's table, and then write on the
condition that none has joined since. A new member is stored together with the key ``GENERATION``,
so the condition is the revision of that key. Members of both kinds count: Kafka's clients, and
quorumlog's.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, NamedTuple

from quorumlog.coordination.table import AsyncTable
from quorumlog.coordination.transactions import AsyncTransaction
from quorumlog.errors import ComparisonFailed, Unavailable
from quorumlog.protocol import group_keys as keys
from quorumlog.server.kafka.lookups import reading_within

_ATTEMPTS: Final = 5


class Seen(NamedTuple):
    """The members of a group at one moment. ``begin`` returns a transaction that fails if a member
    has joined since then."""

    members: list[keys.Member]
    begin: Callable[[], AsyncTransaction[bytes]]


async def while_none_joins(
    table: AsyncTable[bytes], change: Callable[[Seen], Awaitable[None]]
) -> None:
    """Call ``change`` with the members of both kinds, and again if its comparison fails."""
    for _ in range(_ATTEMPTS):
        with suppress(ComparisonFailed):
            return await change(await _look(table))
    raise Unavailable("members keep joining the group: try again when they have started")


async def _look(table: AsyncTable[bytes]) -> Seen:
    async with reading_within():
        # The revision first: a member that joins between the two reads then fails the comparison.
        generation = await table.get(keys.GENERATION)
        entries = await table.list(keys.MEMBER)
    revision = 0 if generation is None else generation.revision
    found = (keys.decode(keys.Member, entry.value) for entry in entries if entry.lease)
    return Seen(
        [member for member in found if member is not None],
        lambda: table.transaction().if_revision(keys.GENERATION, revision),
    )
