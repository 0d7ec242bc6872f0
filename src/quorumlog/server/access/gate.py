"""Identifies the callers of a node and checks their permissions, for gRPC and HTTP.

A permission that a caller was found to have is remembered until the rules, the tokens or the topics
change, or a token expires. So most checks are one lookup in a set.
"""

import asyncio
import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Final

from quorumlog._base.ports import Clock
from quorumlog._base.runtime.system import SystemClock
from quorumlog._shared.permissions.answers import Identity
from quorumlog._shared.permissions.rules import ANONYMOUS, CLUSTER, DESCRIBE, NODE
from quorumlog._shared.permissions.subjects import principal_of
from quorumlog._shared.permissions.tokens import digest_of
from quorumlog.errors import InvalidArgument, PermissionDenied, Unauthenticated
from quorumlog.server.access.audit import AuditLog
from quorumlog.server.access.call_rules import Need
from quorumlog.server.access.callers import Caller, Credentials, NodeTokens
from quorumlog.server.metadata.events import Applied, Change, TopicChanged, TopicRemoved
from quorumlog.server.metadata.state import MetadataState

MAX_REMEMBERED: Final = 50_000
"""The limit for callers and their permissions together. At this number, all are forgotten."""

MAX_DECISIONS: Final = 10_000
"""The limit for one request. Each decision blocks the event loop for some microseconds."""

MAX_REMEMBERED_NAME: Final = 512
"""Nothing has a longer name."""
_EXPIRY_CHECK_S: Final = 60.0
"""The timer for the next expiry is set again after this time, because the clock may jump."""

STATUS: Final = ((DESCRIBE, CLUSTER, ""),)
"""A node that has not caught up decides this by the rules that it has. Otherwise operators could
not find out why it has not."""


@dataclass(slots=True)
class Permit:
    """An authenticated caller, and the needs that the present rules were found to give it."""

    identity: Identity
    expires_ms: float = math.inf
    has_denials: bool = False
    allowed: set[Need] = field(default_factory=set)


_NODE: Final = Identity(NODE, "node")


class Gate:
    """The one place on a node that authenticates callers and decides their permissions.

    Attributes:
        is_on: permissions are on, as far as this node knows.
        is_open: permissions are known to be off, so calls of clients need no check.
        version: changes when earlier decisions may no longer hold.
        permits: the known callers, by their credentials. A caller with only a token is also found
            by its unparsed header ``authorization``, which is faster.
    """

    def __init__(
        self,
        metadata: MetadataState | None = None,
        *,
        check_caught_up: Callable[[], object] | None = None,
        node_tokens: NodeTokens | None = None,
        audit: AuditLog | None = None,
        clock: Clock | None = None,
    ) -> None:
        """Without arguments, it only keeps the certificates of clients from the calls of nodes.

        Args:
            check_caught_up: raises Unavailable while ``metadata`` may be outdated. None: this node
                cannot be in a cluster with permissions.
            node_tokens: other nodes must show one of them. None: they show a certificate, unless
                they use clear text.
        """
        self.metadata = metadata or MetadataState()
        self.needs_node_token = node_tokens is not None
        self.node_tokens = node_tokens or NodeTokens()
        self.audit = audit or AuditLog()
        self.clock = clock or SystemClock()
        self.version = 0
        self.permits: dict[Credentials | str, Permit] = {}
        self._check_caught_up = check_caught_up
        self._policy = self.metadata.policy
        self._remembered = 0
        self._has_other_topics = False
        self._observers: dict[Callable[[], None], None] = {}
        self._timer: asyncio.TimerHandle | None = None
        self.is_on = self._policy.is_on
        self.is_caught_up = check_caught_up is None
        self.is_open = self.is_caught_up and not self.is_on
        self._stop_observing = self.metadata.on_change(self._metadata_changed)

    def close(self) -> None:
        self._stop_observing()
        if self._timer is not None:
            self._timer.cancel()

    def on_change(self, observer: Callable[[], None]) -> Callable[[], None]:
        """Call ``observer`` when a caller may have lost a permission. Returns a function that
        removes it."""
        self._observers[observer] = None
        return lambda: self._observers.pop(observer, None)

    # -- for the HTTP port ---------------------------------------------------------------------

    def authenticate(
        self, credentials: Credentials, call: str, *, must_be_known: bool = False
    ) -> None:
        """Raise Unauthenticated if permissions are on, and the token or the certificate has no
        principal, or as :meth:`check_known` does. ``call`` is for the audit log."""
        try:
            if self.is_on:
                permit = self.permit_of(credentials)
                if must_be_known:
                    self.check_known(permit, call)
        except PermissionDenied as error:
            self.audit.denied(call, None, credentials.origin, error)
            raise

    def check(self, credentials: Credentials, operation: str, resource: str, call: str) -> None:
        """Raise PermissionDenied unless the caller may do ``operation`` on ``resource``, or
        Unavailable if this node cannot tell yet. ``call`` is for the audit log."""
        if (operation, resource, "") not in STATUS:
            self.check_caught_up()
        self.authenticate(credentials, call)
        if self.is_on and (identity := self.permit_of(credentials).identity) is not _NODE:
            from quorumlog.server.access.needs import check_permission  # only with permissions

            try:
                check_permission(self.metadata, identity.principal, operation, resource)
            except PermissionDenied as error:
                self.audit.denied(call, identity, credentials.origin, error)
                raise

    # -- the steps of a check ------------------------------------------------------------------

    def check_caught_up(self) -> None:
        """Raise Unavailable until this node knows the rules of the time of its start."""
        if self._check_caught_up is not None and not self.is_caught_up:
            self._check_caught_up()
            self.is_caught_up, self.is_open = True, not self.is_on

    def permit_of(self, credentials: Credentials, alias: str = "") -> Permit:
        """Raises Unauthenticated. ``alias`` is another key for ``permits``."""
        permit = self.permits.get(credentials)
        if permit is None or permit.expires_ms <= self.clock.wall_ms():
            identity = self._identify(credentials)
            has_denials = self._policy.has_denials(identity.principal)
            permit = Permit(identity, identity.expires_ms or math.inf, has_denials)
            if identity is _NODE:
                return permit  # its token ends with a gossip key, which `version` does not follow
            self._make_room()
            self.permits[credentials] = permit
        if alias and alias not in self.permits:
            self._make_room()
            self.permits[alias] = permit
        return permit

    def principal_of(self, caller: Caller) -> str:
        """Empty for a node, and while permissions are off. Raises Unauthenticated."""
        if not self.is_on:
            return ""
        identity = self.permit_of(caller.credentials(self.node_tokens)).identity
        return "" if identity is _NODE else identity.principal

    def check_known(self, permit: Permit, call: str) -> None:
        """Raise Unauthenticated for a caller without credentials, if no rule is for those."""
        if permit.identity.principal == ANONYMOUS and not self._policy.admits_anonymous:
            from quorumlog.server.access.needs import HOW_TO_AUTHENTICATE

            raise Unauthenticated(
                f"{ANONYMOUS} may not call {call}, because permissions are on: "
                f"{HOW_TO_AUTHENTICATE}",
                ANONYMOUS,
            )

    def check_needs(self, permit: Permit, needs: Iterable[Need]) -> None:
        """Raises as :func:`check_need`, or InvalidArgument."""
        decisions = 0
        for need in needs:
            if need not in permit.allowed:
                if (decisions := decisions + 1) > MAX_DECISIONS:
                    raise InvalidArgument(
                        f"a request must name at most {MAX_DECISIONS} topics, tables and groups"
                    )
                from quorumlog.server.access.needs import check_need

                check_need(self.metadata, permit.identity.principal, need)
                if len(need[2]) <= MAX_REMEMBERED_NAME:
                    self._make_room()
                    permit.allowed.add(need)

    def _identify(self, credentials: Credentials) -> Identity:
        if credentials.is_node or self.node_tokens.accepts(credentials.token):
            return _NODE
        if credentials.token:
            token = self._policy.tokens.get(digest_of(credentials.token))
            if token is None and credentials.password_name:
                token = self._policy.passwords.get(credentials.password_name)
            if token is None:
                raise Unauthenticated(
                    "the token is not one of this cluster, or was revoked: ask an operator for a "
                    "new one"
                )
            if token.is_expired(self.clock.wall_ms()):
                at = datetime.fromtimestamp((token.expires_ms or 0) // 1000, UTC).isoformat()
                raise Unauthenticated(
                    f"the token {token.name} of {token.principal} has expired at {at}: ask an "
                    "operator for a new one",
                    token.principal,
                )
            return Identity(token.principal, "token", token.name, None, token.expires_ms)
        if credentials.subject is None:
            return Identity(ANONYMOUS, "none")
        try:
            principal = principal_of(credentials.subject, self._policy.subject_rules)
        except InvalidArgument as error:
            raise Unauthenticated(
                f"the certificate {credentials.subject} has no principal: {error}"
            ) from None
        return Identity(principal, "certificate", subject=credentials.subject)

    # -- changes -------------------------------------------------------------------------------

    def _make_room(self) -> None:
        self._remembered += 1
        if self._remembered > MAX_REMEMBERED:
            self._forget()

    def _forget(self) -> None:
        self.version += 1
        for permit in self.permits.values():
            permit.allowed.clear()
        self.permits.clear()
        self._remembered = 0

    def _metadata_changed(self, change: Change) -> None:
        if not isinstance(change, Applied):
            # A name may have become that of a table.
            self._has_other_topics |= isinstance(change, TopicChanged | TopicRemoved)
            return
        if self.metadata.policy is not self._policy:
            self._policy = self.metadata.policy
            self.is_on = self._policy.is_on
            self.is_open = self.is_caught_up and not self.is_on
            self._watch_expiry(self.clock.wall_ms())
            self._decide_again()
        elif self._has_other_topics and self.is_on:
            self._decide_again()
        self._has_other_topics = False

    def _decide_again(self) -> None:
        self._forget()
        for observer in list(self._observers):
            observer()

    def _watch_expiry(self, since_ms: int) -> None:
        """Decide again if a token has expired after ``since_ms``, and wait for the next one."""
        if self._timer is not None:
            self._timer.cancel()
        now_ms = self.clock.wall_ms()
        ends = [token.expires_ms or 0 for token in self._policy.tokens.values()]
        if any(since_ms < end <= now_ms for end in ends):
            self._decide_again()
        if later := [end for end in ends if end > now_ms]:
            delay_s = min((min(later) - now_ms) / 1000, _EXPIRY_CHECK_S)
            self._timer = asyncio.get_running_loop().call_later(delay_s, self._watch_expiry, now_ms)
