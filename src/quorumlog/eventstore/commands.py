"""What the commands of aggregates and the decisions on queries have in common.

After a conflict, both call the program's decision again. If its first call has consumed or changed
an input, the second would give wrong events. So a decision is retried only if it is *repeatable*:
on the earlier state, it gives the earlier events again.
"""

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from hashlib import sha256
from random import SystemRandom
from typing import Any, Final, NamedTuple, TypeVar
from uuid import UUID

from quorumlog._base.runtime import callables, checks
from quorumlog._base.runtime.backoff import delay_after
from quorumlog._base.signal_handlers import reraise_interruption
from quorumlog.errors import ConfigError, Conflict
from quorumlog.eventstore.event_ids import is_made_between
from quorumlog.eventstore.limits import MAX_ID_BYTES, encoded_name
from quorumlog.eventstore.models import Event
from quorumlog.types import RECORD_ID, RecordData

S = TypeVar("S")

_DEFAULT_ATTEMPTS: Final = 50
_FIRST_DELAY_S: Final = 0.002
_MAX_DELAY_S: Final = 0.2

_UUID_VERSION_AND_VARIANT_MASK: Final = 0xF << 76 | 0x3 << 62
_UUID_VERSION_8_AND_VARIANT: Final = 0x8 << 76 | 0x2 << 62


class Decided(NamedTuple):
    """The encoded events of one call of a decision, which later changes of its objects do not
    affect, and the period of that call."""

    records: list[RecordData]
    began_ms: int
    ended_ms: int

    def chosen_ids(self) -> list[bytes | None]:
        """The id of each event, or None for one that was made during the call, as the library does
        for an event without an id."""
        ids: list[Any] = [(record.headers or {})[RECORD_ID] for record in self.records]
        return [None if is_made_between(id_, self.began_ms, self.ended_ms) else id_ for id_ in ids]


class Retries:
    """The rule for deciding again after a conflict.

    Attributes:
        max_attempts: how often a command may try to append.
    """

    def __init__(self, max_attempts: int | None, call: str) -> None:
        """A program that has passed ``max_attempts`` to ``call`` vouches for its decisions."""
        self._is_vouched = max_attempts is not None
        self._call = call
        self.max_attempts = (
            _DEFAULT_ATTEMPTS
            if max_attempts is None
            else checks.number("max_attempts", max_attempts)
        )

    def confirm(
        self,
        conflict: Conflict,
        earlier: Decided,
        repeat: Callable[[], Decided],
        arguments: Sequence[object],
    ) -> None:
        """Raise ``conflict``, with the reason, unless the decision may be retried.

        Args:
            repeat: calls the decision again, on a new copy of the state that gave ``earlier``.
        """
        if self._is_vouched and not any(map(_is_used_up_by_reading, arguments)):
            return
        cause = None
        try:
            difference = _difference(earlier, repeat())
        except Exception as error:
            reraise_interruption(error)
            cause, difference = error, f"raised {type(error).__name__}"
        if difference is None:
            return
        remedy = "Pass the contents of an iterator or file, such as a list, in its place"
        if not self._is_vouched:
            remedy = (
                "Pass times, ids and random values as arguments, pass lists instead of iterators, "
                "and change no input. If every call gives right events, although they differ, pass "
                f"max_attempts={_DEFAULT_ATTEMPTS} to `{self._call}`"
            )
        conflict.args = (
            f"{conflict}. The decision is not retried, because it is not repeatable: a second call "
            f"on the same state {difference}. Nothing was appended. {remedy}",
        )
        raise conflict from cause


def _is_used_up_by_reading(argument: Any) -> bool:
    """Whether it is an iterator or a file, or a list, tuple or dict with one."""
    values: Iterable[object] = [argument]
    if type(argument) in (list, tuple, dict):
        values = argument.values() if type(argument) is dict else argument
    # By their classes, because a lazy object would run code at any access.
    return any(issubclass(cls, Iterator) or hasattr(cls, "seek") for cls in set(map(type, values)))


def _difference(earlier: Decided, later: Decided) -> str | None:
    """Say how ``later`` differs, without quoting data, which may be personal. None: it does not."""
    if len(later.records) != len(earlier.records):
        return f"gave {len(later.records)} events instead of {len(earlier.records)}"
    pairs = zip(
        earlier.records, later.records, earlier.chosen_ids(), later.chosen_ids(), strict=True
    )
    for number, (one, other, one_id, other_id) in enumerate(pairs, 1):
        first, second = _parts_of(one), _parts_of(other)
        if one_id is None and other_id is None:
            del first[RECORD_ID], second[RECORD_ID]
        for name in first | second:
            if first.get(name) != second.get(name):
                return f"gave an event number {number} that differs in its {name}"
    return None


def _parts_of(record: RecordData) -> dict[str, object]:
    headers = record.headers or {}
    return {"stream": record.key, **headers, "data": record.value, "timestamp": record.timestamp}


def now_ms() -> int:
    return time.time_ns() // 1_000_000


def name_of(value: Any) -> str:
    """The full name of a class or function."""
    named = value if hasattr(value, "__qualname__") else type(value)
    return f"{getattr(named, '__module__', '')}:{named.__qualname__}"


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
