"""Completes the description of a topic with the offsets that only its leaders know."""

import asyncio
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from quorumlog.errors import QuorumlogError

if TYPE_CHECKING:
    from quorumlog.client.client import AsyncClient
    from quorumlog.client.models import TopicInfo

_TIMEOUT_S: Final = 3.0


async def with_exact_offsets(client: "AsyncClient", topic: "TopicInfo") -> "TopicInfo":
    """Return ``topic`` unchanged if a leader does not respond."""
    if all(item.exact for item in topic.partitions):
        return topic
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            ranges = await client.offsets(topic.name)
    except (QuorumlogError, TimeoutError):
        return topic
    partitions = tuple(
        replace(item, log_start_offset=found.start, high_watermark=found.end, exact=True)
        if (found := ranges.get(item.partition))
        else item
        for item in topic.partitions
    )
    return replace(topic, partitions=partitions)
