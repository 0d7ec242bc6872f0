"""The keys with which the members of a consumer group name the records that hold them up, and with
which an operator has one skipped (:mod:`.group_keys` has the others)."""

from collections.abc import Iterable
from typing import Final, NamedTuple

from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.group_keys import Source

MAX_STUCK: Final = 5
"""The records that are named for one partition."""
MAX_SKIPS: Final = 1000
"""The requests that can wait for one partition."""


class Stuck(NamedTuple):
    """A record whose handler has failed, has postponed it, or has run for long. ``source`` is its
    partition, and ``since_ms`` the time of the first such call."""

    source: str
    offset: int
    attempts: int
    since_ms: int
    reason: str
    is_redriven: bool


class _Skips(NamedTuple):
    offsets: list[int]


def stuck_key(token: int) -> str:
    return f"{keys.STUCK}{token}"


def encode_stuck(records: Iterable[Stuck]) -> bytes:
    return b"\n".join(map(keys.encode, records))


def stuck_in(value: bytes) -> list[Stuck]:
    return [each for line in value.split(b"\n") if (each := keys.decode(Stuck, line))]


def skip_key(source: Source) -> str:
    return f"{keys.SKIP}{source}"


def encode_skips(offsets: Iterable[int]) -> bytes:
    return keys.encode(_Skips(sorted(offsets)))


def skips_in(value: bytes | None) -> set[int]:
    skips = keys.decode(_Skips, value)
    return set() if skips is None else set(skips.offsets)
