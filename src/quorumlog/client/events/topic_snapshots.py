"""Stores the snapshots of aggregates for an event store in a topic, in a second, compacted topic.

A snapshot is the encoded state of a stream, which saves folding its events again. Compaction keeps
the newest record of each key. The key is the name of the stream, the byte 0xFF, which UTF-8 does
not use, and the name of the snapshot. So all snapshots of one stream have a common prefix.

The name of a snapshot identifies the class and the fold. The event store calls ``drop`` when it
removes events of a stream. ``get`` returns None if there is no such snapshot.
"""

import asyncio
from contextlib import suppress
from functools import cached_property, partial
from typing import Final

from quorumlog.client.parts import ClientParts
from quorumlog.client.transport import AddressedConnector
from quorumlog.errors import UnknownTopic
from quorumlog.log.key_index.key_reads import AsyncKeyReads
from quorumlog.protocol.names import SNAPSHOTS
from quorumlog.protocol.topic_config import COMPACT
from quorumlog.protocol.topic_id import ANY_TOPIC
from quorumlog.types import RecordData

_TIMEOUT_S: Final = 5.0
"""The time limit of each call, so that the command of an aggregate does not wait long for a
snapshot. After it, the call raises TimeoutError."""

_SEGMENT_BYTES: Final = 8 * 1024 * 1024


class AsyncTopicSnapshots:
    """The ``AsyncSnapshotStore`` (:mod:`quorumlog.eventstore.ports`) in a topic.

    The topic is created for the first snapshot, and may be deleted at any time. A read-only
    client reads snapshots, and stores none.
    """

    def __init__(self, client: ClientParts, store: str) -> None:
        self._client = client
        self._keyed = client._keyed_calls
        self._topic = f"{store}{SNAPSHOTS}"

    async def get(self, stream: bytes, name: str) -> bytes | None:
        with suppress(UnknownTopic):
            async with asyncio.timeout(_TIMEOUT_S):
                reads = AsyncKeyReads(partial(self._keyed.reads.read, self._topic, 0, ANY_TOPIC))
                newest = await reads.newest(_key(stream, name))
                return None if newest is None else newest.value
        return None

    async def put(self, stream: bytes, name: str, data: bytes) -> None:
        if self._is_read_only:
            return
        record = RecordData(data, _key(stream, name))
        async with asyncio.timeout(_TIMEOUT_S):
            try:
                await self._append(record)
            except UnknownTopic:
                await self._client.create_topic(
                    self._topic,
                    config={"key_index": True, "cleanup": COMPACT, "segment_bytes": _SEGMENT_BYTES},
                    exist_ok=True,
                )
                await self._append(record)

    async def drop(self, stream: bytes) -> None:
        with suppress(UnknownTopic):
            async with asyncio.timeout(_TIMEOUT_S):
                async for key in self._keyed.keys(self._topic, _key(stream, ""), None):
                    await self._append(RecordData(None, key))  # a tombstone

    @cached_property
    def _is_read_only(self) -> bool:
        """Whether the client has ``mode=ro``, or a directory to which its user cannot write."""
        connector = self._client._nodes._connector
        if not isinstance(connector, AddressedConnector) or connector.store is None:
            return False
        from quorumlog.protocol.shared_directory import may_write

        return connector.store.mode == "ro" or not may_write(connector.store.address.path)

    async def _append(self, record: RecordData) -> None:
        await self._keyed.append(
            self._topic,
            [record],
            conditions={},
            expected_end=None,
            partition=0,
            fencing_token=None,
            topic_id=None,
            checkpoint=None,
        )


def _key(stream: bytes, name: str) -> bytes:
    return stream + b"\xff" + name.encode()
