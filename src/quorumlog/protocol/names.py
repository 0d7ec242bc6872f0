"""The names of topics, tables and groups."""

import re
import zlib
from typing import Final

from quorumlog.errors import InvalidArgument

MAX_NAME_CHARACTERS: Final = 249
MAX_GROUP_CHARACTERS: Final = 100

LOCKS_TABLE: Final = "quorumlog-locks"
"""The table of the locks and elections that a client makes."""

# The name of a group or a topic, or the id of an outbox, follows these.
GROUP_TABLE: Final = "quorumlog-group."
QUEUE_TABLE: Final = "quorumlog-queue."
IDS_TABLE: Final = "quorumlog-ids."
OUTBOX_TABLE: Final = "quorumlog-outbox."

SHARED_GROUPS: Final = "quorumlog-kafka-groups"
"""The table of those groups of Kafka's clients that have none of their own."""
SHARED_GROUP: Final = SHARED_GROUPS + "/"
"""With the id of such a group, this names its part of that table, as if that were a table."""

KAFKA_TRANSACTIONS: Final = "quorumlog-kafka-transactions"
"""The table of the transactional ids of Kafka's producers. Only nodes write to it."""

DEAD_LETTERS: Final = ".dead-letters"
"""The end of the name of a queue's topic for dead letters."""

_REDRIVEN_CHECKPOINT: Final = "quorumlog-redriven/"

SNAPSHOTS: Final = ".quorumlog-snapshots"
"""The end of the name of an event store's topic for snapshots."""

_NAME = re.compile(r"[a-zA-Z0-9._-]+")

STAGED: Final = "quorumlog-restoring."
"""Begins the name of a kept topic whose replicas are being written from a backup."""

ARCHIVED: Final = "archived"
"""The cause that ``CheckObjects`` gives for an object that its provider can restore."""


def is_internal_table(name: str) -> bool:
    """Whether quorumlog creates a table with this name. Other topics can have any name."""
    prefixes = GROUP_TABLE, QUEUE_TABLE, IDS_TABLE, OUTBOX_TABLE
    return name in (LOCKS_TABLE, SHARED_GROUPS, KAFKA_TRANSACTIONS) or name.startswith(prefixes)


def check_clients_may_write(table: str) -> None:
    """Raise InvalidArgument for the table that only nodes write, also while permissions are off."""
    if table == KAFKA_TRANSACTIONS:
        raise InvalidArgument(
            f"only nodes write to table {table!r}: to abort a transaction, use "
            "`quorumlog transaction abort`"
        )


def topic_of_table(name: str) -> str:
    """The topic that stores a table, or a group's part of the shared table."""
    return SHARED_GROUPS if name.startswith(SHARED_GROUP) else name


def group_of_table(name: str) -> str | None:
    """The consumer group or queue that is stored under this name of a table, if any."""
    for prefix in (GROUP_TABLE, QUEUE_TABLE, SHARED_GROUP):
        if name.startswith(prefix):
            return name.removeprefix(prefix)
    return None


def has_consumer_groups(table: str) -> bool:
    """Whether the table of this name stores one consumer group, or many."""
    return table == SHARED_GROUPS or table.startswith(GROUP_TABLE)


def can_have_table(group: str) -> bool:
    """Whether a group's id can be part of the name of a table. Other ids are only for Kafka's
    clients, and their groups are always in the shared table."""
    return _is_name(group, MAX_GROUP_CHARACTERS)


def dead_letter_topic(topic: str, group: str) -> str:
    return f"{topic}.{group}{DEAD_LETTERS}"


def redriven_checkpoint(group: str, topic: str) -> str:
    """The checkpoint in a dead-letter topic that outlives ``group``: its dead letters of ``topic``
    before it are finished."""
    if len(topic) > 80:  # the name of a checkpoint has at most 200 bytes
        topic = f"{topic[:70]}~{zlib.crc32(topic.encode()):08x}"
    return f"{_REDRIVEN_CHECKPOINT}{group}/{topic}"


def group_of_checkpoint(name: str) -> str | None:
    """The group of a :func:`redriven_checkpoint`. None for the checkpoint of a reader."""
    return name.split("/")[1] if name.startswith(_REDRIVEN_CHECKPOINT) else None


def check_topic_name(name: str) -> None:
    """Raise InvalidArgument unless ``name`` is valid for a topic, and so for a directory."""
    check_name("topic", name, MAX_NAME_CHARACTERS)


def check_name(what: str, name: str, max_characters: int) -> None:
    """As :func:`check_topic_name`, for a name that becomes a part of that of a topic or a key."""
    if not _is_name(name, max_characters):
        shown = name if len(name) <= max_characters else name[:max_characters] + "…"
        raise InvalidArgument(
            f"{shown!r} is not a valid {what} name: use 1 to {max_characters} of the "
            "characters a-z A-Z 0-9 . _ - (and not '.' or '..')"
        )


def _is_name(name: str, max_characters: int) -> bool:
    return len(name) <= max_characters and bool(_NAME.fullmatch(name)) and name not in (".", "..")
