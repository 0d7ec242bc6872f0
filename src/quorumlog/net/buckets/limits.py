"""How long a transfer may take if nothing shows its progress."""

from typing import Final

from quorumlog.ports import MAX_TRANSFER_S

_EMPTY_S: Final = 120.0
_SLOWEST_BYTES_S: Final = 10 * 1024
"""At this rate, an object of 16 MiB takes a little less than ``MAX_TRANSFER_S``."""


def transfer_limit_s(size_bytes: int) -> float:
    return min(_EMPTY_S + size_bytes // _SLOWEST_BYTES_S, MAX_TRANSFER_S)
