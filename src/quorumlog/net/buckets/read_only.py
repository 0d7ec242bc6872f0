"""A bucket for a program that must not change it."""

from collections.abc import Sequence
from typing import Final

from quorumlog.ports import Bucket, BucketRefused, StoredObject

_REFUSAL: Final = "this process only reads, and does not change object storage"


class ReadOnlyBucket:
    """Implements ``Bucket``. It passes reads on, and raises ``BucketRefused`` for changes."""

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
