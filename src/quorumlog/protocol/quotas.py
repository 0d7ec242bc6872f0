"""The subjects of quotas, and the names and ranges of their limits. Clients and nodes share them.

A quota is a set of limits for one *subject*. That is a principal (``principal:billing``), or all
topics, tables and consumer groups whose names have a prefix (``prefix:acme.``).
"""

from collections.abc import Mapping
from typing import Final

from quorumlog.errors import InvalidArgument
from quorumlog.protocol.names import MAX_NAME_CHARACTERS, check_name

PRINCIPAL: Final = "principal:"
PREFIX: Final = "prefix:"
DEFAULT: Final = "principal:*"
"""Each principal has these limits for itself, except those that its own quota sets."""

# The names of the limits. `groups` counts consumer groups and queues. The three rates, which end in
# `_s`, are per second. They and `connections` apply on each node separately.
STORED_BYTES: Final = "stored_bytes"
PARTITIONS: Final = "partitions"
GROUPS: Final = "groups"
WRITE_BYTES_S: Final = "write_bytes_s"
READ_BYTES_S: Final = "read_bytes_s"
REQUESTS_S: Final = "requests_s"
CONNECTIONS: Final = "connections"

LOWEST: Final[Mapping[str, int]] = {
    STORED_BYTES: 0,
    PARTITIONS: 0,
    GROUPS: 0,
    WRITE_BYTES_S: 1024,
    READ_BYTES_S: 1024,
    REQUESTS_S: 1,
    CONNECTIONS: 0,
}
"""All limits with their lowest values, in the order in which they are shown."""
HIGHEST: Final = (1 << 53) - 1
"""The largest integer that every reader of JSON keeps exactly."""
NO_LIMIT: Final = -1

MAX_LISTED_CLIENTS: Final = 10_000


def check_limits(subject: str, limits: Mapping[str, int]) -> None:
    """Raise InvalidArgument unless a quota of ``subject`` can be changed by ``limits``."""
    if not subject.startswith((PRINCIPAL, PREFIX)):
        raise InvalidArgument(
            f"the subject of a quota must be principal:NAME, prefix:TEXT or {DEFAULT}, not "
            f"{subject!r:.80}"
        )
    if subject.startswith(PREFIX):
        # The empty prefix is valid, but is no valid name. So any valid name is checked instead.
        check_name("prefix", subject.removeprefix(PREFIX) or "all", MAX_NAME_CHARACTERS)
        if CONNECTIONS in limits:
            raise InvalidArgument("a prefix has no connections: limit a principal's connections")
    if not limits:
        raise InvalidArgument(f"a quota must set at least one of {', '.join(LOWEST)}")
    for name, limit in sorted(limits.items()):
        if name not in LOWEST:
            raise InvalidArgument(f"a limit must be one of {', '.join(LOWEST)}, not {name!r:.80}")
        if limit != NO_LIMIT and not LOWEST[name] <= limit <= HIGHEST:
            raise InvalidArgument(
                f"{name} must be {LOWEST[name]} to 2^53 - 1, or -1 for no limit, not {limit}"
            )
