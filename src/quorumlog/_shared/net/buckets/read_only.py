"""A bucket for a program that must not change it.

A node that opens its directory only for reading gets this instead of its real bucket
(``node/core.py``). It can then serve old records, and neither upload nor remove objects.
"""

from collections.abc import Sequence
from typing import Final

from quorumlog._base.ports import Bucket, BucketRefused, StoredObject

_REFUSAL: Final = "this process only reads, and does not change object storage"


class ReadOnlyBucket:
    """A ``Bucket`` that passes reads on to another one, and raises ``BucketRefused``
    for changes."""

    def __init__(self, bucket: Bucket) -> None:
        self._bucket = bucket

    async def get(self, name: str, position: int = 0, size_bytes: int | None = None) -> bytes:
        return await self._bucket.get(name, position, size_bytes)

    async def list(self, folder: str) -> Sequence[StoredObject]:
        return await self._bucket.list(folder)

    async def put(self, name: str, data: bytes) -> None:
        raise BucketRefused(_REFUSAL)

    async def copy_from(self, source: Bucket, source_name: str, name: str) -> bool:
        raise BucketRefused(_REFUSAL)

    async def delete(self, name: str) -> None:
        raise BucketRefused(_REFUSAL)
