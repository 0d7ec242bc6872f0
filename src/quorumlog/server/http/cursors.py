"""The texts with which callers continue to read. They have only characters that a URL can have.

Each begins with the id of its topic, because its place means nothing in a later one of that name.

The node keeps nothing between two requests. So a response has a *cursor*, which the caller sends
with its next request. With ID for the id of the topic::

    records   ID_0.17_1.5_all   offset 17 of partition 0, offset 5 of partition 1, new partitions
    keys      ID_2.6162         partition 2, after the key "ab" in hexadecimal
    watch     ID_41.3           revision 41, after three of its changes
"""

from typing import Final, NamedTuple

from quorumlog.protocol.topic_id import TopicId, parse_topic_id, text_of
from quorumlog.server.http.limits import MAX_READ_PARTITIONS
from quorumlog.server.http.parameters import PARTITION_NUMBER, Kind, integer
from quorumlog.server.http.schemas import STRING

_ALL: Final = b"_all"
_NUMBER: Final = integer(0)


class ReadCursor(NamedTuple):
    """The place at which a read of records continues.

    Attributes:
        positions: the next offset of each partition, in the order of their turns.
        has_all: partitions that are added later are read too.
    """

    topic_id: TopicId
    positions: dict[int, int]
    has_all: bool

    def __str__(self) -> str:
        positions = "_".join([f"{at}.{offset}" for at, offset in self.positions.items()])
        return f"{text_of(self.topic_id)}_{positions}{_ALL.decode() * self.has_all}"

    def around_last_offset(self) -> tuple[str, str]:
        """Return the text before and after the offset of the last partition."""
        return str(self).rpartition(".")[0] + ".", _ALL.decode() * self.has_all


def _read_cursor(text: bytes) -> ReadCursor:
    topic_id, *pairs = text.removesuffix(_ALL).split(b"_", MAX_READ_PARTITIONS)
    positions = {
        PARTITION_NUMBER.parse(partition): _NUMBER.parse(offset)
        for partition, offset in (pair.split(b".") for pair in pairs)
    }
    if not 0 < len(positions) == len(pairs):
        raise ValueError
    return ReadCursor(parse_topic_id(topic_id.decode()), positions, text.endswith(_ALL))


class KeyCursor(NamedTuple):
    """The place at which a list of keys continues. ``after`` is None at the start of
    the partition."""

    topic_id: TopicId
    partition: int
    after: bytes | None

    def __str__(self) -> str:
        after = "" if self.after is None else f".{self.after.hex()}"
        return f"{text_of(self.topic_id)}_{self.partition}{after}"


def _key_cursor(text: bytes) -> KeyCursor:
    topic_id, place = text.split(b"_")
    partition, dot, after = place.partition(b".")
    key = bytes.fromhex(after.decode()) if dot else None
    return KeyCursor(parse_topic_id(topic_id.decode()), PARTITION_NUMBER.parse(partition), key)


class WatchCursor(NamedTuple):
    """The place at which a watch continues: at ``revision``, after the changes of it that were
    ``sent``. A transaction gives several changes one revision."""

    topic_id: TopicId
    revision: int
    sent: int

    def __str__(self) -> str:
        return f"{text_of(self.topic_id)}_{self.revision}.{self.sent}"


def _watch_cursor(text: bytes) -> WatchCursor:
    topic_id, place = text.split(b"_")
    revision, sent = map(_NUMBER.parse, place.split(b"."))
    return WatchCursor(parse_topic_id(topic_id.decode()), revision, sent)


_WANTED: Final = "one that an earlier response of this route has had"
READ_CURSOR: Final = Kind(_WANTED, STRING, _read_cursor)
KEY_CURSOR: Final = Kind(_WANTED, STRING, _key_cursor)
WATCH_CURSOR: Final = Kind(_WANTED, STRING, _watch_cursor)
