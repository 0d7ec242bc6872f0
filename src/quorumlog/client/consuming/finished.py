"""The argument of ``commit``: the records that a program has finished."""

from collections.abc import Collection
from typing import Any

from quorumlog.client.consuming.consumed import ConsumedBatch
from quorumlog.client.models import ConsumedRecord
from quorumlog.runtime import checks

Finished = (
    ConsumedRecord[Any] | ConsumedBatch[Any] | Collection[ConsumedRecord[Any] | ConsumedBatch[Any]]
)


def offsets_after(records: Finished) -> dict[str, dict[int, int]]:
    """Return the offset after the newest of ``records``, by topic and partition."""
    items: Collection[object] = [records]
    # No iterator: the event loop would run it, and it may read a synchronous consumer.
    if isinstance(records, Collection) and not isinstance(records, ConsumedRecord | str | bytes):
        items = records
    offsets: dict[str, dict[int, int]] = {}
    for item in items:
        if isinstance(item, ConsumedRecord):
            after = item.offset + 1
        elif isinstance(item, ConsumedBatch):
            after = item.next_offset
        else:
            raise checks.wrong_type(
                "records", "a consumed record or batch, or a list of them", item
            )
        in_topic = offsets.setdefault(item.topic, {})
        in_topic[item.partition] = max(after, in_topic.get(item.partition, 0))
    return offsets
