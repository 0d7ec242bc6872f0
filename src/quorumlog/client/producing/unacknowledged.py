"""Warns a program that ends without waiting for the acknowledgements of its records."""

import atexit
import warnings
from typing import Final, Protocol
from weakref import WeakSet


class Submitter(Protocol):
    """The part of a producer that is needed here."""

    @property
    def topic(self) -> str: ...

    def _unacknowledged_records(self) -> int:
        """Return the number of unacknowledged records, or 0 if a call of the program waits for
        acknowledgements."""
        ...


_submitters: Final[WeakSet[Submitter]] = WeakSet()


def watch(submitter: Submitter) -> None:
    """Warn at the end of the program if ``submitter`` has such records."""
    _submitters.add(submitter)


def warn_of(topic: str, count: int, moment: str) -> None:
    """``moment`` completes the sentence "close the producer before ...", for example "the program
    ends"."""
    records = "1 record" if count == 1 else f"{count} records"
    warnings.warn(
        f"{records} for topic {topic!r} may be lost, because no acknowledgement has arrived "
        f"yet: await the producer's `flush()`, or close it, before {moment}",
        RuntimeWarning,
        stacklevel=2,
    )


def _warn_at_exit() -> None:
    for submitter in list(_submitters):
        if count := submitter._unacknowledged_records():
            warn_of(submitter.topic, count, "the program ends")


atexit.register(_warn_at_exit)
