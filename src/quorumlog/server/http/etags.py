"""The ETags of the keys of tables, and writes with preconditions.

A tag has the id of the table and the revision of the key. In ``"5f3a9c1e-12-7"``, the revision is
7, and the rest is the id. A key's *revision* is the number of the transaction that changed it last.
A table that is created again repeats revisions, but not its id.

The routes that put and delete a key call :func:`commit_if` if the request has ``If-Match`` or
``If-None-Match``. In this module, revision 0 means that the key does not exist.
"""

import re
from collections.abc import Callable
from typing import Final

from quorumlog._shared.net.http_server.preconditions import ANY, Preconditions
from quorumlog.coordination.transactions import AsyncTransaction
from quorumlog.errors import ComparisonFailed
from quorumlog.protocol.topic_id import TopicId, text_of

_REVISION: Final = re.compile(r'"[0-9a-f]{8}-[0-9]+-([1-9][0-9]{0,17})"')


def etag_of(table: TopicId, revision: int) -> str:
    return f'"{text_of(table)}-{revision}"'


async def commit_if(
    preconditions: Preconditions,
    table: TopicId,
    key: str,
    new_transaction: Callable[[], AsyncTransaction[bytes]],
) -> tuple[bool, int]:
    """Commit a transaction at a moment at which the preconditions are true for ``key``.

    The leader compares only with one revision, so this guesses it, and learns the right one from a
    failure. That needs no permission to read.

    Args:
        new_transaction: returns a transaction with the write, and any comparisons of the caller's
            own. It is called again for each guess.

    Returns:
        Whether the key existed, and the revision of the transaction.

    Raises:
        Refusal: a precondition is false.
    """
    expected = _guess(preconditions, table)
    while True:
        transaction = new_transaction()
        if expected is None:
            transaction.if_present(key)
        else:
            transaction.if_revision(key, expected)
            if preconditions.failing(etag_of(table, expected) if expected else None):
                # No guess was possible, so `expected` is 0. The two comparisons contradict each
                # other, so the commit fails, but only after the check of the permission.
                transaction.if_present(key)
        try:
            return expected != 0, (await transaction.commit()).revision
        except ComparisonFailed as error:
            actual = error.failed[0].actual
            preconditions.check(etag_of(table, actual) if actual else None)
            # The guess was right, so another comparison has failed.
            if (actual or 0) == expected or (actual and expected is None):
                raise  # a comparison of the caller's own
            expected = actual or 0


def _guess(preconditions: Preconditions, table: TopicId) -> int | None:
    """Return a revision that fulfils the preconditions, or else 0. None: any revision does, as long
    as the key exists."""
    if preconditions == Preconditions(match=(ANY,), none_match=()):
        return None
    for tag in preconditions.match:
        found = _REVISION.fullmatch(tag)
        if found and not preconditions.failing(etag_of(table, int(found[1]))):
            return int(found[1])
    return 0
