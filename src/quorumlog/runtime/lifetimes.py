"""When an operator is warned that a certificate or a token expires."""

from collections.abc import Collection
from typing import Final, NamedTuple

WARNING_S: Final = 14 * 86_400
WARNING_SHARE: Final = 0.2
"""The warning begins no earlier than in this last part of the lifetime. Tools that renew
short-lived certificates and tokens do so before."""

SHORT_S: Final = 7 * 86_400


class Lifetime(NamedTuple):
    """In seconds since 1970."""

    begin_s: float
    end_s: float

    @property
    def warning_s(self) -> float:
        """When the warning begins."""
        return self.end_s - min(WARNING_S, WARNING_SHARE * (self.end_s - self.begin_s))


def in_use(lifetimes: Collection[Lifetime], now_s: float) -> list[Lifetime]:
    """Those of the tokens of one principal, or of the trusted authorities, that may be in use.

    Tools renew a short-lived one and leave the old one to expire, so that is not in use if another
    one lasts longer. A long-lived one may belong to another program, and counts until it is
    removed. An expired one counts for as long as its warning had lasted before.
    """
    last_s = max((each.end_s for each in lifetimes), default=0)
    return [
        each
        for each in lifetimes
        if (each.end_s == last_s or each.end_s - each.begin_s > SHORT_S)
        and now_s - each.end_s < each.end_s - each.warning_s
    ]
