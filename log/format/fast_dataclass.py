"""Internal dataclasses of the log that are fast to create."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from dataclasses import dataclass as fast_dataclass
else:
    from dataclasses import fields
    from operator import attrgetter

    from quorumlog._dataclasses import dataclass

    def fast_dataclass(*, frozen, slots):
        """As ``dataclass``, but only the type checker prevents changes of a frozen one.

        With the check of the interpreter, each field is set by a call. Creating the header of a
        batch then takes 1 microsecond instead of 0.15.
        """

        def decorate(kind):
            kind = dataclass(slots=slots)(kind)
            if frozen:
                values_of = attrgetter(*(each.name for each in fields(kind)))
                kind.__hash__ = lambda self: hash(values_of(self))
            return kind

        return decorate


__all__ = ["fast_dataclass"]
