"""What a cluster tells a caller about permissions."""

from dataclasses import dataclass

from quorumlog._shared.permissions.rules import Rule
from quorumlog._shared.permissions.subjects import SubjectRule
from quorumlog._shared.permissions.tokens import Token


@dataclass(frozen=True, slots=True)
class Identity:
    """The result of ``client.whoami``: the caller, as a node sees it.

    Attributes:
        method: how it has authenticated: token, certificate, node or none.
        token, expires_ms: the name of its token, and when that expires.
        subject: that of its certificate, if the principal comes from it.
        permissions: whether permissions are on.
    """

    principal: str
    method: str
    token: str | None = None
    subject: str | None = None
    expires_ms: int | None = None
    permissions: bool = False


@dataclass(frozen=True, slots=True)
class Decision:
    """The result of ``client.can_i`` and ``client.permissions.decide``: whether a principal may do
    an operation on a resource. ``reason`` names the rule. It is true if it is ``allowed``."""

    principal: str
    operation: str
    resource: str
    allowed: bool
    reason: str

    def __bool__(self) -> bool:
        return self.allowed


@dataclass(frozen=True, slots=True)
class PermissionsInfo:
    """The result of ``client.permissions.describe``: the permissions of a cluster. ``rules`` and
    ``tokens`` are sorted."""

    enabled: bool
    rules: tuple[Rule, ...]
    tokens: tuple[Token, ...]
    subject_rules: tuple[SubjectRule, ...]
