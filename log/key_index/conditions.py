"""Checks the conditions that a program passes to an append, and reports those that fail.

An append can be conditional on three things: the newest versions of keys (``expected``), the end of
the log (``expected_end``), and the position of a checkpoint. Clients and embedded logs check the
form of ``expected`` with :func:`checked_versions`. The writer of the log then decides with
:func:`prepare_if_met`, which reports all failed conditions in one error.
"""

from collections.abc import Callable, Mapping
from operator import index
from typing import TypeVar

from quorumlog._base.scalars import argument, as_bytes
from quorumlog.errors import ConditionFailed, FailedOffset, InvalidArgument, WrongExpectedOffset
from quorumlog.types import MAX_VERSION, Expectation, ExpectedVersions, KeySpan, KeyState

T = TypeVar("T")


def prepare_if_met(
    prepare: Callable[[], T],
    expected_end: int | None,
    end: int,
    checkpoint: FailedOffset | None = None,
) -> T:
    """Return ``prepare()``, which checks the keys, if the other conditions are met too.

    Args:
        prepare: returns the batch for the caller to append, or raises ConditionFailed. Its other
            errors pass through, such as ``KnownRecordId`` for an append that is a repetition.
        expected_end: the offset that the first new record must get. None: any offset.
        end: the end of the log.
        checkpoint: set if the checkpoint of the append is not as expected.

    Raises:
        ConditionFailed: with all conditions that are not met.
        WrongExpectedOffset: only the end is not as expected.
    """
    wrong_end = None if expected_end in (None, end) else FailedOffset(argument(expected_end), end)
    # Even if another condition has failed: `prepare` also recognises a repeated append, whose first
    # attempt has moved the end, and the error is to name all failed conditions.
    try:
        prepared = prepare()
    except ConditionFailed as error:
        raise ConditionFailed(error.failed, checkpoint, wrong_end) from None
    if checkpoint is not None:
        raise ConditionFailed((), checkpoint, wrong_end)
    if wrong_end is not None:
        raise WrongExpectedOffset(*wrong_end)
    return prepared


def checked_versions(expected: object) -> ExpectedVersions:
    """Return ``expected`` with plain numbers, empty if it is None. Raises InvalidArgument."""
    if expected is None:
        return {}
    if type(expected) is not dict and not isinstance(expected, Mapping):
        raise InvalidArgument(
            f"expected must map keys to versions, not be a {type(expected).__name__}"
        )
    checked: dict[bytes, int | KeyState] = {}
    for key, version in expected.items():
        name = key if type(key) is bytes else as_bytes("the keys in expected", key)
        checked[name] = checked_version(version)
    if len(checked) < len(expected):
        raise InvalidArgument("expected has the same key as str and as bytes: remove one of them")
    return checked


def shown_expectation(expected: Expectation) -> int | str:
    """``expected`` as a ``FailedCondition`` has it. A ``KeySpan`` is the condition that a key has
    the same records as when its writer last saw it."""
    if isinstance(expected, KeySpan):
        return "unchanged"
    return expected.value if isinstance(expected, KeyState) else expected


def checked_version(version: object) -> int | KeyState:
    """Return one expected version as a plain number, or ABSENT or PRESENT. Raises
    InvalidArgument."""
    if type(version) is KeyState:
        return version
    try:
        # Also the integers of numpy, but not True.
        number = -1 if isinstance(version, bool) else index(version)  # type: ignore[arg-type]
    except TypeError:
        number = -1
    if 0 <= number <= MAX_VERSION:
        return number
    raise InvalidArgument(
        f"an expected version must be a number from 0, quorumlog.ABSENT or quorumlog.PRESENT, not "
        f"{version!r}"
    )
