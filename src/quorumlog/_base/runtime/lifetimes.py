"""When an operator is warned that a certificate or a token expires."""

from collections.abc import Collection
from typing import Final, NamedTuple

WARNING_S: Final = 14 * 86_400
"""The warning begins at most this long before the end."""
WARNING_SHARE: Final = 0.2
"""The warning begins no earlier than in this last part of the lifetime. Tools that renew
short-lived certificates and tokens do so before."""

SHORT_S: Final = 7 * 86_400
"""A certificate or token with at most this lifetime is short-lived."""


class Lifetime(NamedTuple):
    """When a certificate or a token begins and ends to be valid, in seconds since 1970."""

    begin_s: float
    end_s: float

    @property
    def warning_s(self) -> float:
        """When the warning begins."""
        return self.end_s - min(WARNING_S, WARNING_SHARE * (self.end_s - self.begin_s))


def in_use(lifetimes: Collection[Lifetime], now_s: float) -> list[Lifetime]:
    """Return those of ``lifetimes`` that may be in use. They are those of the tokens of one
    principal, or of the trusted authorities.

    Tools renew a short-lived one and leave the old one to expire, so that is not in use if another
    one lasts longer. A long-lived one may belong to another program, and counts until it is
    removed. An expired one counts for as long as its warning had lasted before.
    """
    last_s = max((lifetime.end_s for lifetime in lifetimes), default=0)
    used = []
    for lifetime in lifetimes:
        is_long_lived = lifetime.end_s - lifetime.begin_s > SHORT_S
        expired_for_s = now_s - lifetime.end_s
        warned_for_s = lifetime.end_s - lifetime.warning_s
        if (lifetime.end_s == last_s or is_long_lived) and expired_for_s < warned_for_s:
            used.append(lifetime)
    return used
