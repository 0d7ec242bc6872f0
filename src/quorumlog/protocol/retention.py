"""The retention limits of a log or a partition."""

from dataclasses import dataclass
from typing import Final

from quorumlog._base.scalars import convert_fields
from quorumlog.errors import ConfigError

_MAX_AGE_S: Final = 1000 * 366 * 86_400
_MAX_COUNT: Final = 2**63 - 1


@dataclass(frozen=True, slots=True)
class Retention:
    """Which records are kept. Older segments are deleted. None: no limit. Pass it as ``retention``
    to ``quorumlog.open``. A topic takes a ``TopicConfig`` instead.

    With several limits, a segment is deleted as soon as one of them allows it.

    Attributes:
        age_s: records younger than this are kept, in seconds (above 0).
        bytes: the newest segments with this size in total are kept (at least 1).
        records: this many of the newest offsets are kept (at least 1). Compaction may have removed
            some of the records.
    """

    age_s: float | None = None
    bytes: int | None = None
    records: int | None = None

    def __post_init__(self) -> None:
        convert_fields(self)
        if self.age_s is not None and not 0 < self.age_s <= _MAX_AGE_S:
            raise ConfigError(
                f"retention age_s must be above 0 and at most {_MAX_AGE_S}, not {self.age_s}"
            )
        for name, number in (("bytes", self.bytes), ("records", self.records)):
            if number is not None and not 1 <= number <= _MAX_COUNT:
                raise ConfigError(f"retention {name} must be 1 to {_MAX_COUNT}, not {number}")

    @property
    def is_limited(self) -> bool:
        return (self.age_s, self.bytes, self.records) != (None, None, None)
