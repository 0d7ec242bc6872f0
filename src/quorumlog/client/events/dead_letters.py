"""Finds the dead letters that are copies of deleted events.

A dead-letter topic cannot remove single records, and trimming it would lose the unfinished work of
other streams. So the store only names them, and leaves that decision to the operator.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from quorumlog._base.runtime.logger import error_text, get_logger
from quorumlog.client.events.topic_log import AsyncTopicLog
from quorumlog.client.models import TopicInfo
from quorumlog.client.parts import ClientParts
from quorumlog.errors import PermissionDenied, UnknownTopic
from quorumlog.log.key_index.key_reads import AsyncKeyReads
from quorumlog.protocol.group_keys import number_of
from quorumlog.protocol.job_headers import ORIGIN_OFFSET, ORIGIN_TOPIC
from quorumlog.protocol.names import DEAD_LETTERS

if TYPE_CHECKING:
    from quorumlog.client.consuming.consumer import AsyncConsumer

_log = get_logger(__name__)

_TIMEOUT_S: Final = 5.0
_MIN_REUSE_S: Final = 1.0
_REUSE_FACTOR: Final = 10
"""The result of a search is used for this many times its duration."""


class _Letter(NamedTuple):
    topic: str
    partition: int
    offset: int
    event_position: int


class DeadLetterFinder:
    """The finder for the event store in the topic ``store``.

    A search lists all topics and reads all dead letters, so a series of deletions shares one.
    """

    def __init__(
        self,
        client: ClientParts,
        list_topics: Callable[[], Awaitable[list[TopicInfo]]],
        consumer: "Callable[..., AsyncConsumer[bytes | None]]",
        store: str,
    ) -> None:
        self._client = client
        self._list_topics = list_topics
        self._consumer = consumer
        self._store = store
        self._letters: dict[bytes, list[_Letter]] = {}
        self._valid_until_s = float("-inf")
        self._searching = asyncio.Lock()

    async def find(self, stream: bytes) -> list[str]:
        """An ``AsyncCopyFinder`` (:mod:`quorumlog.eventstore.ports`)."""
        async with self._searching:
            await self._refresh()
        letters = self._letters.get(stream)
        if not letters:
            return []
        warnings = []
        async with asyncio.timeout(_TIMEOUT_S):
            log = AsyncTopicLog(self._client, self._store, may_create=False)
            oldest = await AsyncKeyReads(log._read_page).first(stream)
            ends = {
                (letter.topic, letter.partition): letter.offset + 1
                for letter in letters
                if oldest is None or letter.event_position < oldest.offset
            }
            for (topic, partition), end in ends.items():
                if await self._has_records_before(topic, partition, end):
                    warnings.append(
                        f"topic {topic!r} still has deleted events of stream {stream.decode()!r}. "
                        "When its other dead letters are handled, remove them with "
                        f"client.delete_before({topic!r}, {partition}, {end})"
                    )
        return warnings

    async def _has_records_before(self, topic: str, partition: int, end: int) -> bool:
        try:
            offsets = await self._client._fetch_calls.offsets(topic)
        except UnknownTopic:
            return False
        return offsets[partition].start < end

    async def _refresh(self) -> None:
        clock = self._client._clock
        began_s = clock.monotonic_s()
        if began_s < self._valid_until_s:
            return
        self._letters = {}
        try:
            async with asyncio.timeout(_TIMEOUT_S):
                with suppress(PermissionDenied):
                    await self._search()
        except TimeoutError as error:  # the letters that were found still count
            _log.warning("dead_letters_not_searched", error=error_text(error))
        ended_s = clock.monotonic_s()
        self._valid_until_s = ended_s + max(_MIN_REUSE_S, _REUSE_FACTOR * (ended_s - began_s))

    async def _search(self) -> None:
        for topic in await self._list_topics():
            if topic.name.startswith(f"{self._store}.") and topic.name.endswith(DEAD_LETTERS):
                with suppress(PermissionDenied, UnknownTopic):
                    await self._read(topic.name)

    async def _read(self, topic: str) -> None:
        async with self._consumer(topic, follow=False) as records:
            async for record in records:
                if record.key and record.headers.get(ORIGIN_TOPIC) == self._store.encode():
                    position = number_of(record.headers.get(ORIGIN_OFFSET)) or 0
                    letter = _Letter(topic, record.partition, record.offset, position)
                    self._letters.setdefault(record.key, []).append(letter)
