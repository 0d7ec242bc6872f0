"""The needs that only a rule which denies can refuse.

``write`` on a topic is enough to delete a stream, and the rules of a group cover its offsets in all
topics. Programs rely on both. So these needs require no further permission, and only make a denial
hold by every way. ``needs.py`` decides them.

Finding them can take a look into each record or key of a request. So ``CheckedCall`` asks for them
only if some rule denies the caller something.
"""

from collections.abc import Callable, Iterable, Iterator
from functools import cache
from typing import Any, Final

from quorumlog._shared.permissions.rules import DELETE, DESCRIBE, GROUP, MANAGE, READ, resource_of
from quorumlog.errors import CodecUnavailable, InvalidBatch
from quorumlog.log.format.compression import decompress
from quorumlog.log.format.messages import parse_body
from quorumlog.protocol.group_keys import POSITION, topic_in
from quorumlog.protocol.names import group_of_table
from quorumlog.protocol.topic_config import DELETE as CLEANUP_DELETE
from quorumlog.protocol.topic_config import RETENTION_LIMITS, UNSET
from quorumlog.types import MAX_GROUPED_APPENDS

Need = tuple[str, str, str]
"""``(operation, kind, name)``, such as ``(WRITE, TABLE, "locks")``. The kind is one that rules of
permissions name, or a constant of this module or of ``call_rules.py``. It is a plain tuple, because
each request makes one."""

Allows = Callable[[Need], bool]

EVENTS: Final = "events"
"""The events in the topic with this name, if it can hold an event store."""
OFFSETS: Final = "offsets"
"""The offsets of groups in the topic with this name: ``describe`` sees them, ``read`` changes
them."""
UNDENIED: Final = "undenied"
"""The name is a resource, and no rule may deny the operation on it."""


def deleting_offsets(group: str) -> Need:
    """Kafka's ACL ``Delete`` on a group is ``manage``, and covers deleting some of its offsets."""
    return MANAGE, UNDENIED, resource_of(GROUP, group)


# -- events ------------------------------------------------------------------------------------


def of_batches(topic: str, batches: Iterable[Any], allows: Allows) -> Iterator[Need]:
    """Each batch has a ``body`` and its ``codec``."""
    need = DELETE, EVENTS, topic
    if not allows(need) and any(map(_has_deletion, batches)):
        yield need


def of_batch(request: Any, allows: Allows) -> Iterator[Need]:
    return of_batches(request.topic, [request.batch], allows)


def of_appends(request: Any, allows: Allows) -> Iterator[Need]:
    appends = request.appends[:MAX_GROUPED_APPENDS]  # the handler refuses a longer list
    return of_batches(request.topic, (append.batch for append in appends), allows)


def of_records(request: Any, allows: Allows) -> Iterator[Need]:
    """``request`` has a ``topic`` and ``records`` whose headers are a map."""
    need = DELETE, EVENTS, request.topic
    if not allows(need) and any(_deletes(each, each.headers.items()) for each in request.records):
        yield need


def of_alteration(request: Any, allows: Allows) -> Iterator[Need]:
    """The changes that remove events, or that hide them from their store. Whether a retention limit
    is lower than the present one is left open, because this node may not know the present one."""
    config = request.config
    sets_limit = any(
        config.HasField(name) and getattr(config, name) != UNSET for name in RETENTION_LIMITS
    )
    drops_index = config.HasField("key_index") and not config.key_index
    compacts = config.cleanup not in ("", CLEANUP_DELETE)
    if sets_limit or drops_index or compacts or request.partitions:
        yield DELETE, EVENTS, request.name


def _has_deletion(batch: Any) -> bool:
    try:
        records = parse_body(decompress(batch.body, batch.codec)).records[:]
    except (InvalidBatch, CodecUnavailable):
        return False  # the handler refuses it with this error
    return any(
        _deletes(record, ((header.key, header.value) for header in record.headers[:]))
        for record in records
    )


def _deletes(record: Any, headers: Iterable[tuple[str, bytes]]) -> bool:
    """Whether the record is a tombstone, or tells subscribers that its stream was deleted."""
    if not record.HasField("key"):
        return False
    return not record.HasField("value") or _deletion_header() in headers


@cache
def _deletion_header() -> tuple[str, bytes]:
    # Only a node with such a denial loads the event store.
    from quorumlog.eventstore.models import STREAM_DELETED, TYPE

    return TYPE, STREAM_DELETED.encode()


# -- offsets -----------------------------------------------------------------------------------


def of_get(request: Any, allows: Allows) -> Iterator[Need]:
    """A key is refused, and not left out: a member would take that for a missing offset."""
    return _of_keys(DESCRIBE, request.table, request.keys)


def of_history(request: Any, allows: Allows) -> Iterator[Need]:
    return _of_keys(DESCRIBE, request.table, [request.key])


def of_forgotten_checkpoint(request: Any, allows: Allows) -> Iterator[Need]:
    yield deleting_offsets(request.name)


def of_table_write(request: Any, allows: Allows) -> Iterator[Need]:
    for command in request.commands[:]:
        transaction = command.transaction
        compared = (comparison.key for comparison in transaction.comparisons)
        yield from _of_keys(DESCRIBE, request.table, compared)
        yield from _of_changes(request.table, transaction.changes)
        for part in transaction.parts[:]:
            yield from _of_changes(part.topic, part.changes)
            if part.records:
                yield from of_records(part, allows)


def _of_changes(table: str, changes: Any) -> Iterator[Need]:
    group = group_of_table(table)
    if group is None:
        return
    yield from _of_keys(READ, table, (change.key for change in changes))
    if any(each.key.startswith(POSITION) and _ends_key(each) for each in changes):
        yield deleting_offsets(group)


def _ends_key(change: Any) -> bool:
    """Whether the change deletes its key, at once or with a time to live or a lease."""
    return not change.HasField("value") or bool(change.ttl_ms or change.lease)


def _of_keys(operation: str, table: str, keys: Iterable[str]) -> Iterator[Need]:
    if group_of_table(table) is not None:
        topics = dict.fromkeys(map(topic_in, keys))
        yield from ((operation, OFFSETS, topic) for topic in topics if topic is not None)


def without_hidden(entries: Iterable[Any], allows: Allows) -> list[Any]:
    """Return those entries or events of a group's table that the caller may see."""
    is_shown = cache(lambda topic: topic is None or allows((DESCRIBE, OFFSETS, topic)))
    return [entry for entry in entries if is_shown(topic_in(entry.key))]
