"""Finds the dead letters that are copies of deleted events.

A dead-letter topic cannot remove single records, and trimming it would lose the unfinished work of
other streams. So the store only names them, and leaves that decision to the operator.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final

from quorumlog.client.events.topic_log import AsyncTopicLog
from quorumlog.client.models import TopicInfo
from quorumlog.client.parts import ClientParts
from quorumlog.protocol.group_keys import number_of
from quorumlog.protocol.job_headers import ORIGIN_OFFSET, ORIGIN_TOPIC
from quorumlog.protocol.names import DEAD_LETTERS

if TYPE_CHECKING:
    from quorumlog.client.consuming.consumer import Consumer

_TIMEOUT_S: Final = 5.0


async def find_copies(
    client: ClientParts,
    list_topics: Callable[[], Awaitable[list[TopicInfo]]],
    consumer: "Callable[..., Consumer[bytes | None]]",
    store: str,
    stream: bytes,
) -> list[str]:
    """The ``AsyncCopyFinder`` (:mod:`quorumlog.eventstore.ports`) of the topic ``store``."""
    async with asyncio.timeout(_TIMEOUT_S):
        topics = [
            topic.name
            for topic in await list_topics()
            if topic.name.startswith(f"{store}.") and topic.name.endswith(DEAD_LETTERS)
        ]
        if not topics:
            return []
        oldest = await AsyncTopicLog(client, store, may_create=False)._oldest(stream)
        warnings = []
        for topic in topics:
            last = None
            async with consumer(topic, key=stream, follow=False) as letters:
                async for letter in letters:
                    position = number_of(letter.headers.get(ORIGIN_OFFSET)) or 0
                    is_deleted = oldest is None or position < oldest.offset
                    if is_deleted and letter.headers.get(ORIGIN_TOPIC) == store.encode():
                        last = letter
            if last is not None:
                warnings.append(
                    f"topic {topic!r} still has deleted events of stream {stream.decode()!r}. When "
                    "its other dead letters are handled, remove them with "
                    f"client.delete_before({topic!r}, {last.partition}, {last.offset + 1})"
                )
        return warnings
