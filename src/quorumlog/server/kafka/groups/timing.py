"""The two settings of a group that say how often members of the new protocol send heartbeats, and
when a silent one is removed. Classic members bring their own.

Each setting is a key of the group, ``KAFKA_SETTING`` and its name, with a decimal number. Clients
can write to the table too, so a value beyond the limits counts as missing.
"""

from collections.abc import Mapping
from typing import Final, NamedTuple

from quorumlog.protocol import group_keys as keys
from quorumlog.server.groups.stores.store import GroupRows
from quorumlog.server.kafka.groups import limits

SESSION: Final = "consumer.session.timeout.ms"
HEARTBEAT: Final = "consumer.heartbeat.interval.ms"

RANGES_MS: Final = {
    SESSION: (limits.MIN_SESSION_MS, limits.MAX_SET_SESSION_MS),
    HEARTBEAT: (limits.MIN_HEARTBEAT_MS, limits.MAX_HEARTBEAT_MS),
}
"""The lowest and the highest value of each setting."""


class Timing(NamedTuple):
    """The values in effect."""

    session_ms: int
    heartbeat_ms: int


def defaults() -> dict[str, int]:
    return {SESSION: limits.SESSION_MS, HEARTBEAT: limits.HEARTBEAT_MS}


def number_in(name: str, value: bytes | str | None) -> int | None:
    """None: the setting cannot have this value."""
    lowest, highest = RANGES_MS[name]
    number = keys.number_of(value)
    return number if number is not None and lowest <= number <= highest else None


def given_in(values: Mapping[str, bytes | None]) -> dict[str, int]:
    """The valid settings among the stored ``values``, which are by name."""
    numbers = {name: number_in(name, value) for name, value in values.items()}
    return {name: number for name, number in numbers.items() if number is not None}


def timing_of(given: Mapping[str, int]) -> Timing:
    values = {**defaults(), **given}
    return Timing(values[SESSION], values[HEARTBEAT])


def read(rows: GroupRows) -> Timing:
    return timing_of(given_in({name: rows.value(keys.KAFKA_SETTING + name) for name in RANGES_MS}))
