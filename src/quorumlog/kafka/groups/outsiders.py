"""Changes of positions by callers that are not members: tools, and consumers that assign."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, NamedTuple

from quorumlog.coordination.table import AsyncTable
from quorumlog.coordination.transactions import AsyncTransaction
from quorumlog.errors import ComparisonFailed, Unavailable
from quorumlog.kafka.lookups import reading_within
from quorumlog.protocol import group_keys as keys

_ATTEMPTS: Final = 5


class Seen(NamedTuple):
    """``begin`` returns a transaction that fails if a member has joined since then."""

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
        generation = await table.get(keys.GENERATION)
        entries = await table.list(keys.MEMBER)
    revision = 0 if generation is None else generation.revision
    found = (keys.decode(keys.Member, it.value) for it in entries if it.lease)
    return Seen(
        [member for member in found if member is not None],
        lambda: table.transaction().if_revision(keys.GENERATION, revision),
    )
