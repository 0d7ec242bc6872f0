"""The keys with which a consumer group knows its dead letters (:mod:`.group_keys` has the others).

The *origin* of a dead letter is where its record was first. ``dead`` is a partition of a
dead-letter topic. docs/design/tables-and-groups.md explains the design.
"""

from typing import Final, NamedTuple

from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.group_keys import Source

WAKE: Final = "redrive"
"""The key of a seat that tells its member of a redrive."""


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
        start: those before this offset were redriven.
        end: the offset after the last one that was counted.
        letters: the number that was counted from ``start`` on.
        copies: the offsets from ``start`` on that only repeat a redriven dead letter.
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


def redriven_count(value: bytes) -> int:
    redrive = keys.decode(Redrive, value)
    return 0 if redrive is None else len(redrive.offsets)
