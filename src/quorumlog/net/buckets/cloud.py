"""S3, Google Cloud Storage and Azure, through obstore. It reads the endpoint and the credentials
from the environment, as the tools of each provider do."""

import asyncio
import os
import posixpath
import re
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from datetime import timedelta
from typing import Any, Final
from urllib.parse import urlsplit

import obstore
from obstore.exceptions import BaseError
from obstore.store import from_url

from quorumlog.errors import ConfigError, Unavailable
from quorumlog.ports import Bucket, StoredObject

_REQUEST: Final = timedelta(seconds=60)
_RETRIES: Final = timedelta(seconds=10)
"""Callers repeat a call themselves, and report a bucket that stays away."""
_CALL_S: Final = 120.0
_S3_ENDPOINTS: Final = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")
_ENDPOINTS: Final = (*_S3_ENDPOINTS, "AZURE_STORAGE_ENDPOINT")
_FIXED_ADDRESS: Final = ("AWS_ENDPOINT_URL_S3", "AWS_VIRTUAL_HOSTED_STYLE_REQUEST")
"""With the first variable, obstore ignores the endpoint that it is given. With the second, the
endpoint is that of one bucket."""
_MAX_CAUSE: Final = 400
_COPY_REFUSED: Final = re.compile(r"status code: (30\d|40[0-5]|501)")


class CloudBucket:
    """Implements :class:`~quorumlog.ports.Bucket`."""

    def __init__(self, url: str) -> None:
        self._url = url
        self._store = _open_store(url)
        parts = urlsplit(url)
        self._scheme = parts.scheme
        self._bucket_name = parts.netloc
        self._copiers: dict[str, Any] = {}
        """The result of :meth:`_open_copier` for the name of each bucket that was a source."""

    async def put(self, name: str, data: bytes) -> None:
        async with self._call("write", name):
            # An upload in parts that is interrupted costs money until a rule of the bucket ends it.
            await obstore.put_async(self._store, name, data, use_multipart=False)

    async def get(self, name: str, position: int = 0, size_bytes: int | None = None) -> bytes:
        options: Any = {}
        if size_bytes is not None:
            options["range"] = (position, position + size_bytes)
        elif position:
            options["range"] = {"offset": position}
        async with self._call("read", name):
            try:
                found = await obstore.get_async(self._store, name, options=options)
            except FileNotFoundError as error:
                if re.search("NoSuchBucket|ContainerNotFound", str(error)):
                    raise
            else:
                return (await found.bytes_async()).to_bytes()
        raise FileNotFoundError(f"{self._url}/{name}")

    async def copy_from(self, source: Bucket, source_name: str, name: str) -> bool:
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
                if _COPY_REFUSED.search(str(error)):
                    return False
                raise
        return True

    async def list(self, folder: str) -> Sequence[StoredObject]:
        found: list[StoredObject] = []
        pages = aiter(obstore.list(self._store, folder or None, chunk_size=1000))
        while True:
            async with self._call("list", folder):
                page = await anext(pages, None)
            if page is None:
                return sorted(found)
            found += (StoredObject(each["path"], each["size"]) for each in page)

    async def delete(self, name: str) -> None:
        async with self._call("delete", name):
            try:
                await obstore.delete_async(self._store, name)
            except FileNotFoundError:
                return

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
    async def _call(self, verb: str, name: str) -> AsyncIterator[None]:
        try:
            async with asyncio.timeout(_CALL_S):
                yield
        except (BaseError, OSError, ValueError) as error:
            raise Unavailable(f"cannot {verb} {self._url}/{name}: {_cause(error)}") from error


def _open_store(url: str, **config: Any) -> Any:
    options: Any = {"timeout": _REQUEST, "connect_timeout": timedelta(seconds=5)}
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
        raise ConfigError(f"cannot use the bucket {url}: {_cause(error)}") from error


def _s3_endpoint() -> str:
    """The address that obstore uses for S3, without a bucket."""
    for name in _S3_ENDPOINTS:
        if os.environ.get(name):
            return os.environ[name].rstrip("/")
    region = os.environ.get("AWS_REGION") or os.environ.get("AWS_DEFAULT_REGION") or "us-east-1"
    return f"https://s3.{region}.amazonaws.com"


def _cause(error: Exception) -> str:
    """The message without the dump of the library's values, and without signatures in URLs."""
    text = " ".join(str(error).partition("Debug source:")[0].split())
    return re.sub(r"\?[^\s)]*=[^\s)]*", "", text)[:_MAX_CAUSE] or "it did not answer in time"
