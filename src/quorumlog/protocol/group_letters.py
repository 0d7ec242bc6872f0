"""The keys with which a consumer group knows its dead letters (:mod:`.group_keys` has the others).

The *origin* of a dead letter is where its record was first. ``dead`` is a partition of a
dead-letter topic. docs/design/tables-and-groups.md explains the design.
"""

from typing import Final, NamedTuple

from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.group_keys import Source

WAKE: Final = "redrive"
"""The key of a seat that tells its member of a redrive, or of a record to skip."""
MAX_COPIES: Final = 10_000
MAX_REPEATS: Final = 200


class LetterTopic(NamedTuple):
    """A dead-letter topic of the group. Each list has an offset for each partition, or ends early.

    Attributes:
        first_ends: the ends when the group first used the topic.
        searched: members have searched up to here for dead letters that no writer has counted.
    """

    first_ends: list[int]
    searched: list[int]


class Tally(NamedTuple):
    """The group's dead letters of one origin topic in one partition of a dead-letter topic.

    Attributes:
        start: those before this offset were redriven or discarded.
        end: the offset after the last one that was counted.
        letters: the number that was counted from ``start`` on.
        copies: the offsets from ``start`` on that do not count: they were redriven or discarded
            singly, or only repeat a redriven dead letter.
    """

    start: int
    end: int
    letters: int
    copies: list[int]

    def remaining(self, log_start: int) -> int:
        """The most that can be left in a partition which begins at ``log_start``."""
        return min(self.letters, max(self.end - max(self.start, log_start), 0))


class Redrive(NamedTuple):
    """Dead letters of one origin partition that were redriven, and are not finished."""

    topic: str
    number: int
    partition: int
    offsets: list[int]

    @property
    def dead(self) -> Source:
        return Source(self.topic, self.number, self.partition)


class OpenRound(NamedTuple):
    """The dead letters of a writer from ``round`` on are not committed. If ``member`` has left the
    group, they never will be. All dead letters of a writer without such a key are committed."""

    member: int
    round: int


class Stamp(NamedTuple):
    """The header with which a dead letter names its commit. ``number`` is that of its origin."""

    writer: str
    round: int
    number: int

    def __str__(self) -> str:
        return f"{self.writer}/{self.round}/{self.number}"

    @staticmethod
    def parse(header: bytes | None) -> "Stamp | None":
        writer, *rest = (header or b"").decode("latin-1").split("/")
        if len(rest) != 2:
            return None
        round, number = map(keys.number_of, rest)
        return None if round is None or number is None else Stamp(writer, round, number)


class Repeats(NamedTuple):
    """The times at which a group has gone back in a partition, with an item in each list.

    In the partition ``dead``, the dead letters before ``end`` no longer count if the offset of
    their record is at least ``offset``.
    """

    dead: list[str]
    ends: list[int]
    offsets: list[int]

    def covers(self, dead: Source, letter_offset: int, record_offset: int) -> bool:
        return any(
            letter_offset < end and record_offset >= offset and name == str(dead)
            for name, end, offset in zip(*self, strict=False)
        )

    def with_repetition(self, dead: Source, end: int, offset: int) -> "Repeats":
        if self.covers(dead, end - 1, offset):
            return self
        kept = [
            (name, its_end, its_offset)
            for name, its_end, its_offset in zip(*self, strict=False)
            if name != str(dead) or its_offset < offset
        ]
        newest = [*kept, (str(dead), end, offset)][-MAX_REPEATS:]
        return Repeats(*map(list, zip(*newest, strict=True)))


def round_key(writer: str) -> str:
    return f"{keys.LETTER_ROUND}{writer}"


def repeats_key(origin: Source) -> str:
    return f"{keys.REPEATED}{origin}"


def went_back_key(origin: Source) -> str:
    return f"{keys.WENT_BACK}{origin}"


def repeats_in(value: bytes | None) -> Repeats:
    return keys.decode(Repeats, value) or Repeats([], [], [])


def tally_in(value: bytes | None) -> Tally:
    return keys.decode(Tally, value) or Tally(0, 0, 0, [])


def tally_key(origin_topic: str, dead: Source) -> str:
    return f"{keys.LETTERS}{origin_topic}/{dead}"


def parse_tally_key(key: str) -> tuple[str, Source] | None:
    origin_topic, _, rest = key.removeprefix(keys.LETTERS).partition("/")
    dead = Source.parse(rest)
    return None if dead is None else (origin_topic, dead)


def redrive_key(origin: Source, revision: int, number: int) -> str:
    """The keys of a partition sort in the order in which they were written."""
    return f"{keys.REDRIVEN}{origin}/{revision:019}.{number:03}"


def origin_in(key: str) -> Source | None:
    """The origin partition in the key of a :class:`Redrive`."""
    return Source.parse(key.removeprefix(keys.REDRIVEN).rpartition("/")[0])


def redrive_in(value: bytes) -> Redrive:
    return keys.decode(Redrive, value) or Redrive("", 0, 0, [])
