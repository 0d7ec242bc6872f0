"""Applies the rule of its method to one call, from its beginning to its end.

``api/serving/methods.py`` creates a ``CheckedCall`` for each call, and passes each request to
``check``. A *permit* is an authenticated caller, with the needs that it was already found to have.
The ``Gate`` keeps the permits, and changes its *version* whenever earlier decisions may no longer
hold.

A stream can be open for days. So ``run`` watches the gate, and ends the call when its caller loses
a permission.
"""

import asyncio
from collections.abc import Awaitable, Iterable
from contextlib import suppress
from typing import Any, Final, TypeVar

from quorumlog._shared.net.tls.settings import NODE_NAME
from quorumlog._shared.permissions.answers import Identity
from quorumlog._shared.permissions.rules import DESCRIBE, NODE
from quorumlog.errors import Overloaded, PermissionDenied, QuorumlogError, Unavailable
from quorumlog.protocol.wire_errors import on_wire
from quorumlog.server.access.call_rules import STORED, Callers, CallRule, Need
from quorumlog.server.access.callers import Caller
from quorumlog.server.access.gate import MAX_REMEMBERED_NAME, STATUS, Gate, Permit
from quorumlog.types import MAX_SUBSCRIPTIONS

T = TypeVar("T")

CANCELLED: Final = "CANCELLED"

_ALL, _NODES = Callers.ALL, Callers.NODES  # an attribute of an enum is slow

_GRACE_S: Final = 0.25
"""After its caller was locked out, a stream of writes has this time to send the results of earlier
requests. New requests are refused at once."""


class CheckedCall:
    """The permission checks of one call.

    Creating it admits the caller, before any request is decoded. The constructor and the checks
    raise PermissionDenied, or Unavailable if the node cannot decide yet.
    """

    __slots__ = ("_caller", "_ended", "_gate", "_method", "_needs", "_permit", "_rule", "_version")

    def __init__(self, gate: Gate, method: str, rule: CallRule, caller: Caller) -> None:
        self._gate = gate
        self._method = method
        self._rule = rule
        self._caller = caller
        self._needs: set[Need] = set()
        """The needs of all requests so far. They are kept only for a call that waits."""
        self._ended: QuorumlogError | None = None
        """The error with which :meth:`run` has cancelled the call."""
        self._permit: Permit | None = None
        """None: the caller may do everything."""
        self._version = gate.version
        if not gate.is_open or rule.callers is _NODES:
            self._decide()

    @property
    def principal(self) -> str:
        """Empty for a node, and while permissions are off."""
        return "" if self._permit is None else self._permit.identity.principal

    @property
    def has_denials(self) -> bool:
        """Whether the needs of ``denials.py`` can be refused to this caller."""
        return self._permit is not None and self._permit.has_denials

    @property
    def needs_checks(self) -> bool:
        """False: :meth:`check` has nothing to do for any request, until another task has run."""
        return self._permit is not None or self._version != self._gate.version or self._rule.waits

    def check(self, request: T) -> T:
        """Return ``request`` if the caller may send it."""
        if self._version != self._gate.version:
            self._decide()
        permit, rule = self._permit, self._rule
        if permit is not None:
            if not permit.allowed.issuperset(rule.needs(request)):
                self._check_needs(permit, rule.needs(request))
            if permit.has_denials:
                self._check_needs(permit, rule.unless_denied(request, self.allows))
        # Also while permissions are off, because they may be turned on.
        if rule.waits and not self._needs.issuperset(rule.needs(request)):
            self._keep(rule.needs(request))
        return request

    async def run(self, serving: Awaitable[T]) -> T:
        """Return the result of ``serving``, and end the call if it loses its permissions."""
        task = asyncio.current_task()
        loop = asyncio.get_running_loop()
        timer = None

        def end(error: QuorumlogError) -> None:
            if task is not None:
                self._ended = error
                task.cancel()

        def decide_again() -> None:
            nonlocal timer
            try:
                self._decide()
                if self._permit is not None:
                    self._check_needs(self._permit, sorted(self._needs))
            except QuorumlogError as error:
                stop_observing()
                if self._rule.waits:
                    end(error)
                else:
                    # Not the refusal itself, which would say that open requests had no effect.
                    timer = loop.call_later(_GRACE_S, end, Unavailable(str(error)))

        stop_observing = self._gate.on_change(decide_again)
        try:
            return await serving
        except asyncio.CancelledError:
            # If others have cancelled the task too, it must stay cancelled.
            if task is None or self._ended is None or task.uncancel():
                raise
            raise self._ended from None
        finally:
            stop_observing()
            if timer is not None:
                timer.cancel()
            # The closures form a cycle, which would keep the task and its result.
            task = None

    async def run_audited(self, request: Any, serving: Awaitable[T]) -> T:
        """Return the result of ``serving``, and write its outcome to the audit log."""
        was_on = self._gate.is_on
        outcome = "OK"
        identity, origin = self._identity()  # now, because the call may revoke its own token
        try:
            return await serving
        except BaseException as error:
            outcome = reason_of(error, self._caller)
            raise
        finally:
            if was_on or self._rule.is_about_permissions or self._gate.audit.has_file:
                self._gate.audit.called(self._method, identity, origin, request, outcome)

    def with_visible_topics(self, response: Any) -> Any:
        """Remove the topics that the caller may not describe from ``response``."""
        if self._permit is not None:
            topics = response.topics
            for index in reversed(range(len(topics))):
                if not self.allows((DESCRIBE, STORED, topics[index].name)):
                    del topics[index]
        return response

    def allows(self, need: Need) -> bool:
        """Whether the caller has ``need``. This writes nothing to the audit log, because leaving an
        entry out of a list is no refusal."""
        if self._permit is not None:
            try:
                self._gate.check_needs(self._permit, (need,))
            except PermissionDenied:
                return False
        return True

    def _keep(self, needs: Iterable[Need]) -> None:
        """Remember ``needs``, to check them again after a change. A name that is too long for any
        topic is left out, so that it takes no memory."""
        for operation, kind, name in needs:
            if len(name) <= MAX_REMEMBERED_NAME:
                self._needs.add((operation, kind, name))
        if len(self._needs) > MAX_SUBSCRIPTIONS:
            raise Overloaded(f"a stream may name {MAX_SUBSCRIPTIONS} topics: open another stream")

    def _decide(self) -> None:
        """Admit the caller. After an error, the next check does this again."""
        gate, rule = self._gate, self._rule
        version = gate.version
        permit = None
        try:
            if rule.callers is _NODES:
                self._check_node()
            elif rule.callers is not _ALL:
                permit = self._admit()
        except PermissionDenied as error:
            self._audit(error)
            raise
        if permit is not None and rule.always:
            self._check_needs(permit, rule.always)
        self._permit, self._version = permit, version

    def _admit(self) -> Permit | None:
        """Authenticate the caller. Returns None if it may do everything."""
        gate, rule = self._gate, self._rule
        if not gate.is_caught_up and rule.always != STATUS:
            gate.check_caught_up()
        if not gate.is_on:
            return None
        authorization = self._caller.authorization()
        permit = gate.permits.get(authorization)
        if permit is not None and gate.clock.wall_ms() < permit.expires_ms:
            return permit
        credentials = self._caller.credentials(gate.node_tokens)
        # Any other spelling of the header would be another key, of any length.
        is_alias = credentials.token and authorization == f"Bearer {credentials.token}"
        permit = gate.permit_of(credentials, authorization if is_alias else "")
        if rule.callers is Callers.KNOWN:
            gate.check_known(permit, self._method)
        return None if permit.identity.principal == NODE else permit

    def _check_node(self) -> None:
        """Raise PermissionDenied unless the caller is a node, or nodes have no way to prove
        that."""
        gate = self._gate
        shown = self._caller.certificate()
        if shown is None and not (gate.needs_node_token or gate.is_on):
            return  # a node accepts clear text only while other nodes may still use it
        if self._caller.credentials(gate.node_tokens).is_node:
            return
        if gate.needs_node_token or shown is None:
            cause = "the caller does not have a key of this node's gossip_keys"
        else:
            cause = (
                f"the certificate {shown.subject} is not a node certificate, because it does not "
                f"have the DNS name {NODE_NAME}"
            )
        raise PermissionDenied(f"only nodes may call {self._method}, and {cause}")

    def _check_needs(self, permit: Permit, needs: Iterable[Need]) -> None:
        try:
            self._gate.check_needs(permit, needs)
        except PermissionDenied as error:
            self._audit(error)
            raise

    def _audit(self, error: PermissionDenied) -> None:
        self._gate.audit.denied(self._method, *self._identity(), error)

    def _identity(self) -> tuple[Identity | None, str]:
        """Return the caller, or None if it is not authenticated, and its address."""
        identity, origin = None, ""
        with suppress(PermissionDenied):
            credentials = self._caller.credentials(self._gate.node_tokens)
            origin = credentials.origin
            identity = self._gate.permit_of(credentials).identity
        return identity, origin or self._caller.address()


def reason_of(error: BaseException, caller: Caller) -> str:
    """The reason with which a call has ended, if its handler raised ``error``."""
    if isinstance(error, QuorumlogError):
        return on_wire(error).reason
    is_gone = isinstance(error, (asyncio.CancelledError, caller.GONE))
    return CANCELLED if is_gone else QuorumlogError.reason
