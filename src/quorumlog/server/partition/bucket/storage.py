"""The bucket of a node: its settings, and the requests to it with their counters.

Everything in a node that uses object storage goes through :class:`ObjectStorage`. So that is where
downloads are limited, bytes and failures are counted for the metrics, and changes are refused while
the bucket may not be the cluster's. A restore uses the class too, without that check.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from quorumlog._base.ports import Bucket
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.tasks import for_each
from quorumlog.errors import ConfigError, Unavailable
from quorumlog.types import RaftGroupId

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing

_log = get_logger(__name__)

NOT_CONFIGURED: Final = (
    "no object storage is configured: for a file: address, set object_storage in the "
    "quorumlog.toml of its directory. In a cluster, start all nodes with the same --object-storage"
)

PATIENCE_S: Final = 60.0
"""Work on objects that is held up for longer counts as failed."""

MAX_DOWNLOADS: Final = 16
_MAX_DELETIONS: Final = 8
_LOG_INTERVAL_S: Final = 10.0


@dataclass(frozen=True, slots=True)
class TieringConfig:
    """The bucket of a node, with the keys and sizes of its objects.

    Attributes:
        bucket: None: the node has no object storage.
        keys: objects are encrypted with the active key. None: they are not encrypted.
        cache_bytes: the memory for what was downloaded.
        token: tells what this process has written to the bucket from what earlier ones have.
        object_bytes: an object ends when it has this size. It is built in memory.
        block_bytes: the size of the parts of an object, and so the least that a read downloads.
        page_objects: the number of objects in a page of a new catalog.
        location: the URL or the path of the bucket.
    """

    bucket: Bucket | None = None
    keys: "KeyRing | None" = None
    cache_bytes: int = 128 * 1024 * 1024
    token: str = ""
    object_bytes: int = 16 * 1024 * 1024
    block_bytes: int = 256 * 1024
    page_objects: int = 64
    location: str = ""


class ObjectStorage:
    """A node's access to its bucket. Its requests raise as those of a ``Bucket``, and ConfigError
    if the node has none.

    Attributes:
        failure: the text of the last failure or hold-up. A request counts it if the bucket fails.
            Only its caller can judge a missing or damaged object, and passes that to
            :meth:`failed`.
        check_may_change: awaited before each upload and deletion. That of a node raises ConfigError
            if the bucket is not the cluster's, and Unavailable if that is not known.
            ``BucketIdentity`` sets it.
        on_lost: called with a partition of which a reader has found an object missing, damaged or
            archived. ``ObjectCheck`` sets it, and then checks the objects of that partition.
    """

    def __init__(self, config: TieringConfig) -> None:
        self.config = config
        self.uploaded_bytes = self.downloaded_bytes = self.failures = 0
        self.failure = ""
        self.check_may_change: Callable[[], Awaitable[None]] = _allow
        self.on_lost: Callable[[RaftGroupId], None] = lambda group: None
        self._downloads = asyncio.Semaphore(MAX_DOWNLOADS)
        self._logged_s = -_LOG_INTERVAL_S

    @contextmanager
    def _request(self) -> Iterator[Bucket]:
        try:
            if self.config.bucket is None:
                raise ConfigError(NOT_CONFIGURED)
            yield self.config.bucket
        except (Unavailable, ConfigError) as error:
            self.failed(error)
            raise

    async def put(self, name: str, data: bytes) -> None:
        await self.check_may_change()
        await self.put_unchecked(name, data)

    async def put_unchecked(self, name: str, data: bytes) -> None:
        """Upload without ``check_may_change``. This is for a node's *announcement*, a small object
        by which the nodes find out whether they have the same bucket."""
        with self._request() as bucket:
            await bucket.put(name, data)
        self.uploaded_bytes += len(data)

    async def get(self, name: str, position: int = 0, size_bytes: int | None = None) -> bytes:
        async with self._downloads:
            try:
                with self._request() as bucket:
                    data = await bucket.get(name, position, size_bytes)
            except FileNotFoundError as error:
                raise FileNotFoundError(
                    f"the object {error} is missing: check the setting object_storage, and that no "
                    "rule of the bucket deletes objects"
                ) from None
        self.downloaded_bytes += len(data)
        return data

    async def names_in(self, folder: str) -> Sequence[str]:
        return list(await self.sizes_in(folder))

    async def sizes_in(self, folder: str) -> dict[str, int]:
        with self._request() as bucket:
            return {each.name: each.size_bytes for each in await bucket.list(folder)}

    async def delete(self, names: Iterable[str]) -> None:
        # Check also if there are no names. The caller has listed them in this bucket, and in a
        # wrong bucket it would take the empty list for a finished deletion.
        await self.check_may_change()
        with self._request() as bucket:
            await for_each(names, bucket.delete, _MAX_DELETIONS)

    def failed(self, error: Exception) -> None:
        """Count an error of the bucket, or of what it contains."""
        self.failures += 1
        self.failure = str(error)
        now_s = asyncio.get_running_loop().time()
        if now_s - self._logged_s >= _LOG_INTERVAL_S:
            self._logged_s = now_s
            _log.warning("object_storage_failed", error=self.failure)


class HoldUp:
    """Counts work on the objects of one partition as failed if it cannot continue for long.

    Short hold-ups are normal, and no fault of the bucket. After each restart, for example, uploads
    wait until the node has confirmed its bucket and has announced itself there.
    """

    def __init__(self, storage: ObjectStorage) -> None:
        self._storage = storage
        self._since_s: float | None = None

    def note(self, error: Exception) -> None:
        now_s = asyncio.get_running_loop().time()
        if self._since_s is None:
            self._since_s = now_s
        self._storage.failure = str(error)
        if now_s - self._since_s >= PATIENCE_S:
            self._storage.failed(error)

    def end(self) -> None:
        self._since_s = None


async def _allow() -> None:
    """A program that is no node changes the bucket that its operator has named."""
