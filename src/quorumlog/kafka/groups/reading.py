"""The time limit for reading what other nodes know about a group."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from quorumlog.errors import Unavailable

READ_LIMIT_S: Final = 5.0
"""Longer than an election, and shorter than the session of a member."""


@asynccontextmanager
async def reading_within(limit_s: float = READ_LIMIT_S) -> AsyncIterator[None]:
    """Cancel the block after ``limit_s``, and raise Unavailable.

    A node that is cut off would wait until its client gives up, and so would the heartbeats behind
    this request. After the error, the client asks for the coordinator again.
    """
    try:
        async with asyncio.timeout(limit_s):
            yield
    except TimeoutError as error:
        raise Unavailable(
            f"the group could not be read within {limit_s:g} s: check that this node reaches the "
            "others"
        ) from error
