"""All memory budgets of a node's process, derived from one total.

docs/design/memory.md has the reasons, and says what the total cannot bound.
"""

from dataclasses import dataclass
from typing import Final

from quorumlog.types import MAX_MESSAGE_BYTES

_MIB: Final = 1024 * 1024

DEFAULT_TOTAL_BYTES: Final = 1024 * _MIB
MIN_TOTAL_BYTES: Final = 256 * _MIB


@dataclass(frozen=True, slots=True)
class Budgets:
    """The budgets of one process, in bytes of resident memory."""

    total_bytes: int = DEFAULT_TOTAL_BYTES

    def __post_init__(self) -> None:
        assert self.total_bytes >= MIN_TOTAL_BYTES
        assert self.request_bytes >= MAX_MESSAGE_BYTES
        assert self.response_bytes >= 2 * MAX_MESSAGE_BYTES

    @property
    def response_bytes(self) -> int:
        """What all readers on all ports have not taken yet, with the copies of transports."""
        return self.total_bytes * 3 // 16

    @property
    def request_bytes(self) -> int:
        """The requests of calls that wait or run."""
        return self.total_bytes // 16


DEFAULT_BUDGETS: Final = Budgets()
