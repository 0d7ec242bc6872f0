"""The keys with which the members of a consumer group name the records that hold them up, and with
which an operator has one skipped (:mod:`.group_keys` has the others)."""

from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.group_keys import Source

MAX_STUCK: Final = 5
"""The records that are named for one partition."""
IN_A_BATCH: Final = "in a batch of"
"""Begins the reason of a record that is only the first of those that have failed together."""
MAX_SKIPS: Final = 1000
"""The requests that can wait for one partition."""
SKIP_TTL_S: Final = 86_400
"""A forgotten request must not take a record out of a replay."""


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
    redriven: list[int]


class Skip(NamedTuple):
    """A request for one delivery of a record: the ordinary one, or a redriven one."""

    offset: int
    is_redriven: bool


def stuck_key(token: int) -> str:
    return f"{keys.STUCK}{token}"


def encode_stuck(records: Iterable[Stuck]) -> bytes:
    return b"\n".join(map(keys.encode, records))


def stuck_in(value: bytes) -> list[Stuck]:
    return [each for line in value.split(b"\n") if (each := keys.decode(Stuck, line))]


def skip_key(source: Source) -> str:
    return f"{keys.SKIP}{source}"


def encode_skips(skips: Collection[Skip]) -> bytes:
    offsets = sorted(each.offset for each in skips if not each.is_redriven)
    return keys.encode(_Skips(offsets, sorted(each.offset for each in skips if each.is_redriven)))


def skips_in(value: bytes | None) -> set[Skip]:
    offsets, redriven = keys.decode(_Skips, value) or ([], [])
    return {Skip(each, False) for each in offsets} | {Skip(each, True) for each in redriven}
