"""S3, Google Cloud Storage and Azure, through obstore. It reads the endpoint and the credentials
from the environment, as the tools of each provider do."""

import asyncio
import os
import re
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from datetime import timedelta
from typing import Any, Final

import obstore
from obstore.exceptions import BaseError
from obstore.store import from_url

from quorumlog.errors import ConfigError, Unavailable
from quorumlog.ports import StoredObject

_REQUEST: Final = timedelta(seconds=60)
_RETRIES: Final = timedelta(seconds=10)
"""Callers repeat a call themselves, and report a bucket that stays away."""
_CALL_S: Final = 120.0
_ENDPOINTS: Final = (
    "AWS_ENDPOINT_URL_S3",
    "AWS_ENDPOINT_URL",
    "AWS_ENDPOINT",
    "AZURE_STORAGE_ENDPOINT",
)
_MAX_CAUSE: Final = 400


class CloudBucket:
    """Implements :class:`~quorumlog.ports.Bucket`."""

    def __init__(self, url: str) -> None:
        self._url = url
        options: Any = {"timeout": _REQUEST, "connect_timeout": timedelta(seconds=5)}
        if any(os.environ.get(name, "").startswith("http://") for name in _ENDPOINTS):
            options["allow_http"] = True
        try:
            self._store = from_url(
                url,
                client_options=options,
                retry_config={"max_retries": 3, "retry_timeout": _RETRIES},
            )
        except (BaseError, ValueError) as error:
            raise ConfigError(f"cannot use the bucket {url}: {_cause(error)}") from error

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

    @asynccontextmanager
    async def _call(self, verb: str, name: str) -> AsyncIterator[None]:
        try:
            async with asyncio.timeout(_CALL_S):
                yield
        except (BaseError, OSError, ValueError) as error:
            raise Unavailable(f"cannot {verb} {self._url}/{name}: {_cause(error)}") from error


def _cause(error: Exception) -> str:
    """The message without the dump of the library's values, and without signatures in URLs."""
    text = " ".join(str(error).partition("Debug source:")[0].split())
    return re.sub(r"\?[^\s)]*=[^\s)]*", "", text)[:_MAX_CAUSE] or "it did not answer in time"
