"""What the commands of aggregates and the decisions on queries have in common."""

from collections.abc import Callable, Iterable, Sequence
from hashlib import sha256
from random import SystemRandom
from typing import Final, TypeVar
from uuid import UUID

from quorumlog._base.runtime import callables, checks
from quorumlog._base.runtime.backoff import delay_after
from quorumlog.errors import ConfigError
from quorumlog.eventstore.limits import MAX_ID_BYTES, encoded_name
from quorumlog.eventstore.models import Event
from quorumlog.types import RECORD_ID, RecordData

S = TypeVar("S")

_FIRST_DELAY_S: Final = 0.002
_MAX_DELAY_S: Final = 0.2

_UUID_VERSION_AND_VARIANT_MASK: Final = 0xF << 76 | 0x3 << 62
_UUID_VERSION_8_AND_VARIANT: Final = 0x8 << 76 | 0x2 << 62


def check_command(decide: object, command_id: object) -> None:
    """Raises InvalidArgument."""
    if not callable(decide):
        raise checks.wrong_type("decide", "a function that returns events", decide)
    if command_id is not None and not isinstance(command_id, UUID):
        encoded_name("command_id", command_id, MAX_ID_BYTES)


def conflict_pause_s(conflicts: int) -> float:
    """A random pause, whose limit doubles with each conflict."""
    return SystemRandom().uniform(0, delay_after(conflicts, _FIRST_DELAY_S, _MAX_DELAY_S))


def derived_id(number: int, stream: str, command_id: object) -> bytes:
    """Return the id of a command's event with ``number``, which counts from 0.

    It is a UUID of version 8 (RFC 9562). The formula must never change, or a repeated command
    would not find the events that an earlier release has stored.
    """
    # The length keeps stream "ab" with id "c" apart from stream "a" with id "bc".
    text = f"{number} {len(stream)} {stream}{command_id}"
    bits = int.from_bytes(sha256(text.encode()).digest()[:16])
    return (bits & ~_UUID_VERSION_AND_VARIANT_MASK | _UUID_VERSION_8_AND_VARIANT).to_bytes(16)


def with_ids(records: Sequence[RecordData], id_of: Callable[[int], bytes]) -> list[RecordData]:
    """``records``, each with the id for its number."""
    return [
        RecordData(
            record.value,
            record.key,
            {**(record.headers or {}), RECORD_ID: id_of(number)},
            timestamp=record.timestamp,
        )
        for number, record in enumerate(records)
    ]


def folded(
    state: S,
    events: Iterable[Event],
    fold: Callable[[S, Event], S | None],
    cls: type[S],
    what: str,
) -> S:
    """The state after ``events``. It may be ``state`` itself, changed. ``what`` names the fold."""
    for event in events:
        try:
            result = fold(state, event)
        except Exception as error:
            remark = ", which is erased" if event.is_erased else ""
            error.add_note(f"while folding {event!r}{remark}")
            raise
        if result is None:
            continue
        if isinstance(result, cls):
            state = result
        elif callables.ran(what, result) is not None:
            raise ConfigError(
                f"{what} must return a {cls.__name__}, or change the state and return None, not a "
                f"{type(result).__name__}"
            )
    return state
