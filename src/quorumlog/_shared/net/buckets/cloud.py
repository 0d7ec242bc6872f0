"""A bucket at S3, Google Cloud Storage or Azure, through the library obstore.

obstore reads the endpoint and the credentials from the environment, as the tools of each provider
do. Its *store* is a client for one folder of a bucket, with fixed options. Nodes and backups get
a :class:`CloudBucket` from ``locations.py``. It adds what these callers rely on:

- A request fails when the provider is silent, and not because a large transfer is slow.
- A write or a copy has succeeded only if the object is there afterwards. S3 answers a copy that
  fails after its start with status 200 and an error in the body, which obstore does not read.
- FileNotFoundError means that the provider has said that the object does not exist. Every other
  failure becomes an error of quorumlog with advice (:mod:`.failures`).
"""

import asyncio
import os
import posixpath
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from datetime import timedelta
from http import HTTPStatus
from typing import Any, Final
from urllib.parse import urlsplit

import obstore
from obstore.exceptions import BaseError
from obstore.store import from_url

from quorumlog._base.ports import MAX_TRANSFER_S, Bucket, StoredObject, transfer_limit_s
from quorumlog._base.runtime.tasks import as_future
from quorumlog._shared.net.buckets.failures import Failure
from quorumlog.errors import ConfigError, Unavailable

SILENCE_S: Final = 60.0
"""A call fails when the store has sent nothing for this time."""
PROBE_INTERVAL_S: Final = 10.0
"""During an upload, a small request tests at this interval whether the store still answers."""
_RETRIES: Final = timedelta(seconds=10)
"""How long obstore repeats a request. That is short, because callers repeat a call themselves, and
have to report a bucket that stays away."""
_S3_ENDPOINTS: Final = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")
_ENDPOINTS: Final = (*_S3_ENDPOINTS, "AZURE_STORAGE_ENDPOINT")
_FIXED_ADDRESS: Final = ("AWS_ENDPOINT_URL_S3", "AWS_VIRTUAL_HOSTED_STYLE_REQUEST")
"""With the first variable, obstore ignores the endpoint that it is given. With the second, the
endpoint is that of one bucket."""


class CloudBucket:
    """The :class:`~quorumlog._base.ports.Bucket` at a URL such as ``s3://BUCKET/FOLDER``.

    It has one store for uploads and one for all other requests, because they need different time
    limits.
    """

    def __init__(self, url: str) -> None:
        self._url = url
        parts = urlsplit(url)
        self._scheme = parts.scheme
        self._bucket_name = parts.netloc
        is_s3 = self._scheme == "s3"
        # Not all providers have the request that deletes several objects.
        self._store = _open_store(url, **({"disable_bulk_delete": True} if is_s3 else {}))
        # A bucket with Object Lock refuses an upload without a checksum.
        self._adds_checksum = is_s3 and "AWS_CHECKSUM_ALGORITHM" not in os.environ
        checksum = {"checksum_algorithm": "SHA256"} if self._adds_checksum else {}
        self._writer = _open_store(url, uploads=True, **checksum)
        self._copiers: dict[str, Any] = {}
        """The result of :meth:`_open_copier` for the name of each bucket that was a source."""

    async def put(self, name: str, data: bytes) -> None:
        async with self._call("write", name, transfer_limit_s(len(data))):
            has_checksum = self._adds_checksum
            try:
                await _upload(self._writer, name, data)
            except BaseError as error:
                if not (has_checksum and Failure.of(error).refuses_checksum):
                    raise
                # Some providers do not know the header. If the upload works without it, all further
                # ones leave it out.
                plain = _open_store(self._url, uploads=True)
                await _upload(plain, name, data)
                self._writer = plain
                self._adds_checksum = False
        await self._confirm("write", name, len(data))

    async def get(self, name: str, position: int = 0, size_bytes: int | None = None) -> bytes:
        options: Any = {}
        if size_bytes is not None:
            options["range"] = (position, position + size_bytes)
        elif position:
            options["range"] = {"offset": position}
        async with self._call("read", name):
            try:
                response = await obstore.get_async(self._store, name, options=options)
            except FileNotFoundError as error:
                # A gateway without its store also answers with 404, and so does Azure to a caller
                # without credentials.
                if not Failure.of(error).is_missing_object:
                    raise
            else:
                return (await response.bytes_async()).to_bytes()
        # This is outside of `_call`, which would turn it into another error.
        raise FileNotFoundError(f"{self._url}/{name}")

    async def copy_from(self, source: Bucket, source_name: str, name: str) -> bool:
        """Let the provider copy an object. False: it cannot, so use ``get`` and ``put``."""
        if not isinstance(source, CloudBucket) or source._scheme != self._scheme:
            return False
        if source._bucket_name not in self._copiers:
            self._copiers[source._bucket_name] = self._open_copier(source._bucket_name)
        copier = self._copiers[source._bucket_name]
        if copier is None:
            return False
        async with self._call("copy to", name):
            try:
                await obstore.copy_async(copier, source._key(source_name), self._key(name))
            except (BaseError, FileNotFoundError) as error:
                if Failure.of(error).is_final:
                    return False
                raise
        await self._confirm("copy to", name)
        return True

    async def list(self, folder: str) -> Sequence[StoredObject]:
        objects: list[StoredObject] = []
        pages = aiter(obstore.list(self._store, folder or None, chunk_size=1000))
        while True:
            # Each page has its own time limit, so a listing can be of any length.
            async with self._call("list", folder):
                page = await anext(pages, None)
            if page is None:
                return sorted(objects)
            objects += (StoredObject(each["path"], each["size"]) for each in page)

    async def delete(self, name: str) -> None:
        async with self._call("delete", name):
            try:
                await obstore.delete_async(self._store, name)
            except FileNotFoundError as error:
                if not Failure.of(error).is_missing_object:
                    raise

    async def _confirm(self, verb: str, name: str, size_bytes: int | None = None) -> None:
        """Raise Unavailable unless the object exists, and has ``size_bytes`` if that is known.
        Without the permission to read, the store's first response has to do."""
        found_bytes = None
        # Not HEAD, whose Content-Length a proxy may replace. Readers depend on ranges anyway.
        options: Any = {} if size_bytes == 0 else {"range": (0, 1)}
        async with self._call(verb, name):
            try:
                with suppress(FileNotFoundError):
                    response = await obstore.get_async(self._store, name, options=options)
                    found_bytes = response.meta["size"]
                    await response.bytes_async()  # so that the connection can be used again
            except BaseError as error:
                if Failure.of(error).status == HTTPStatus.FORBIDDEN:
                    return
                raise
        if found_bytes is None or size_bytes not in (None, found_bytes):
            found = (
                "is missing"
                if found_bytes is None
                else f"has {found_bytes} bytes, not {size_bytes}"
            )
            raise Unavailable(
                f"cannot {verb} {self._url}/{name}: the store has reported success, but the object "
                f"{found}"
            )

    def _key(self, name: str) -> str:
        """The name of an object from the root of the bucket."""
        return posixpath.join(str(self._store.prefix or ""), name)

    def _open_copier(self, source_bucket: str) -> Any:
        """Return a store whose copies read in ``source_bucket`` and write in this bucket, or None
        if there is none."""
        if self._scheme not in ("s3", "gs"):
            # Azure may complete a copy after its response, and obstore does not tell when.
            return None
        source_url = f"{self._scheme}://{source_bucket}"
        if source_bucket == self._bucket_name:
            return _open_store(source_url)
        if self._scheme != "s3" or any(name in os.environ for name in _FIXED_ADDRESS):
            return None
        # obstore has no call for two buckets. But it names the store's bucket as the source, and
        # with virtual hosting it takes the endpoint for the complete address of the target.
        return _open_store(
            source_url,
            endpoint=f"{_s3_endpoint()}/{self._bucket_name}",
            virtual_hosted_style_request=True,
        )

    @asynccontextmanager
    async def _call(
        self, verb: str, name: str, limit_s: float = MAX_TRANSFER_S
    ) -> AsyncIterator[None]:
        """Limit the time of a request, and translate its errors. ``verb`` and ``name`` are for
        their messages.
        """
        try:
            async with asyncio.timeout(limit_s):
                yield
        # Also what is no error of obstore: it panics at a line break in the credentials.
        except Exception as error:
            raise Failure.of(error).as_error(verb, f"{self._url}/{name}") from error


async def _upload(store: Any, name: str, data: bytes) -> None:
    """Write an object, and raise TimeoutError if the store becomes silent meanwhile.

    obstore does not show the progress of an upload, and the store sends nothing before its end. So
    small requests beside it tell a slow link from a silent store. On Linux, obstore also lets the
    kernel end a connection that has accepted no bytes for 30 s.
    """
    # An upload in parts that is interrupted costs money until a rule of the bucket ends it.
    upload = as_future(obstore.put_async(store, name, data, use_multipart=False))
    try:
        await asyncio.wait([upload], timeout=PROBE_INTERVAL_S)
        while not upload.done():
            if not await _answers(store, name) and not upload.done():
                raise TimeoutError
            await asyncio.wait([upload], timeout=PROBE_INTERVAL_S)
        upload.result()
    finally:
        upload.cancel()


async def _answers(store: Any, name: str) -> bool:
    """Whether a request ends in time. Its result does not matter."""
    try:
        async with asyncio.timeout(SILENCE_S):
            with suppress(BaseError, FileNotFoundError):
                await obstore.head_async(store, name)
    except TimeoutError:
        return False
    return True


def _open_store(url: str, *, uploads: bool = False, **config: Any) -> Any:
    """Return a store of obstore with the time limits for ``uploads``, or for other requests."""
    options: Any = {
        "timeout": timedelta(seconds=MAX_TRANSFER_S),
        "connect_timeout": timedelta(seconds=5),
    }
    if not uploads:
        # Its time begins with the request, so it would end an upload that is only slow.
        options["read_timeout"] = timedelta(seconds=SILENCE_S)
    if any(os.environ.get(name, "").startswith("http://") for name in _ENDPOINTS):
        options["allow_http"] = True
    try:
        return from_url(
            url,
            client_options=options,
            retry_config={"max_retries": 3, "retry_timeout": _RETRIES},
            **config,
        )
    except (BaseError, ValueError) as error:
        raise ConfigError(f"cannot use the bucket {url}: {Failure.of(error).cause}") from error


def _s3_endpoint() -> str:
    """The address that obstore uses for S3, without a bucket."""
    for name in _S3_ENDPOINTS:
        if os.environ.get(name):
            return os.environ[name].rstrip("/")
    region = os.environ.get("AWS_REGION") or os.environ.get("AWS_DEFAULT_REGION") or "us-east-1"
    return f"https://s3.{region}.amazonaws.com"
