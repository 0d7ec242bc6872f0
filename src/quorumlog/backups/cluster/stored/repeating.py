"""Repeats the requests to a bucket that fails for a while.

A backup or a restore can take hours, and a short outage of the store should not end it. The
commands use this module. Nodes do not, because their reconcilers try again by themselves.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final, TypeVar

from quorumlog._base.ports import Bucket, BucketRefused, StoredObject
from quorumlog._base.runtime.backoff import Backoff
from quorumlog.client.routing.retry import gave_up
from quorumlog.errors import Unavailable

T = TypeVar("T")

_FIRST_PAUSE_S: Final = 0.1
_LONGEST_PAUSE_S: Final = 5.0


async def repeated(
    request: Callable[[], Awaitable[T]], timeout_s: float, *, repeats_refusal: bool = True
) -> T:
    """Return the result of ``request``, and repeat it while it raises Unavailable.

    An attempt is never interrupted. When no time is left for another one, this raises the error of
    the last attempt.

    Args:
        timeout_s: counts from the first failure, because one attempt on a slow link takes longer.
        repeats_refusal: also repeat after BucketRefused, the kind of Unavailable for wrong
            credentials or a locked object. New credentials take a moment to be valid.
    """
    loop = asyncio.get_running_loop()
    backoff = Backoff(_FIRST_PAUSE_S, _LONGEST_PAUSE_S)
    deadline_s = math.inf
    while True:
        try:
            return await request()
        except Unavailable as error:
            if isinstance(error, BucketRefused) and not repeats_refusal:
                raise
            deadline_s = min(deadline_s, loop.time() + timeout_s)
            if loop.time() + backoff.delay_s >= deadline_s:
                raise gave_up(error, timeout_s) from error
        await asyncio.sleep(backoff.next_s())


class RepeatingBucket:
    """A :class:`~quorumlog._base.ports.Bucket` that passes each request to another one, and repeats
    it for ``timeout_s`` while it fails.
    """

    def __init__(self, bucket: Bucket, timeout_s: float) -> None:
        self._bucket = bucket
        self._timeout_s = timeout_s

    async def put(self, name: str, data: bytes) -> None:
        await repeated(partial(self._bucket.put, name, data), self._timeout_s)

    async def get(self, name: str, position: int = 0, size_bytes: int | None = None) -> bytes:
        request = partial(self._bucket.get, name, position, size_bytes)
        return await repeated(request, self._timeout_s)

    async def copy_from(self, source: Bucket, source_name: str, name: str) -> bool:
        request = partial(self._bucket.copy_from, source, source_name, name)
        return await repeated(request, self._timeout_s)

    async def list(self, folder: str) -> Sequence[StoredObject]:
        return await repeated(partial(self._bucket.list, folder), self._timeout_s)

    async def delete(self, name: str) -> None:
        await repeated(partial(self._bucket.delete, name), self._timeout_s)
