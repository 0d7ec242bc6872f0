"""``client.permissions``: manages the tokens and rules of a cluster.

A *principal* is the name under which a caller acts. A caller proves it with a *token*, which is
a secret, or with a certificate, whose subject the *subject rules* turn into a principal. A
*rule* allows or denies a principal an operation on a resource. The nodes store and enforce all
of these, and this module only makes the calls of their Permissions service.
"""

from collections.abc import Iterable
from dataclasses import asdict
from typing import Any

from google.protobuf.message import Message

from quorumlog._base.runtime.background_loop import BackgroundLoop
from quorumlog._base.runtime.logger import get_logger
from quorumlog._shared.permissions.answers import Decision, Identity, PermissionsInfo
from quorumlog._shared.permissions.rules import Rule, check_question
from quorumlog._shared.permissions.subjects import SubjectRule
from quorumlog._shared.permissions.tokens import (
    DEFAULT_TTL_S,
    MAX_TTL_S,
    Token,
    digest_of,
    new_secret,
)
from quorumlog.client.arguments import checks_arguments
from quorumlog.client.routing.nodes import Nodes
from quorumlog.client.transport import PERMISSIONS_SERVICE
from quorumlog.errors import InvalidArgument, NotFound
from quorumlog.protocol._pb import permissions_pb2 as pb
from quorumlog.protocol.doubt import Doubt

_log = get_logger(__name__)


@checks_arguments
class AsyncPermissions:
    """Manages the tokens and rules of a cluster. Get it as ``AsyncClient.permissions``. Most calls
    need the permission ``grant`` on ``cluster``.

    When a change returns, it is in effect on all nodes that could be reached within a second. The
    others are in ``unconfirmed_nodes``. A change that would lock out the last operator raises
    ``UnsafeChange``.
    """

    def __init__(self, nodes: Nodes, timeout_s: float) -> None:
        """Use ``client.permissions``."""
        self.unconfirmed_nodes: tuple[str, ...] = ()
        """The names of the nodes that have not confirmed the last change."""
        self._nodes = nodes
        self._timeout_s = timeout_s

    async def describe(self) -> PermissionsInfo:
        """Return whether permissions are on, and all rules and tokens, without secrets."""
        rules: list[Rule] = []
        # The rules come in pages. Each request names the last rule of the page before.
        after = pb.Rule()
        while True:
            request = pb.DescribeRequest(after=after, every_rule=True)
            response = await self._call("Describe", request, pb.Description)
            rules += (
                Rule(entry.principal, entry.operation, entry.resource, entry.effect)
                for entry in response.rules
            )
            if not response.has_more:
                break
            after = response.rules[-1]
        tokens = (
            Token(entry.name, entry.principal, entry.created_ms, entry.expires_ms or None)
            for entry in response.tokens
        )
        return PermissionsInfo(
            response.enabled,
            tuple(sorted(rules)),
            tuple(sorted(tokens, key=lambda token: token.name)),
            tuple(SubjectRule(entry.pattern, entry.principal) for entry in response.subject_rules),
        )

    async def decide(
        self, questions: Iterable[tuple[str, str]], *, principal: str | None = None
    ) -> list[Decision]:
        """Return whether this client may do each of up to 1000 operations on its resource.

        Args:
            questions: such as ``[("read", "topic:orders")]``.
            principal: ask what the rules allow this principal, even while permissions are off.
        """
        request = pb.DecideRequest(principal=principal)
        for operation, resource in questions:
            check_question(operation, resource)
            request.questions.add(operation=operation, resource=resource)
        response = await self._call("Decide", request, pb.DecideResponse)
        return [
            Decision(
                response.principal, asked.operation, asked.resource, answer.allowed, answer.reason
            )
            for asked, answer in zip(request.questions, response.answers, strict=True)
        ]

    async def create_token(
        self, name: str, principal: str | None = None, *, ttl_s: float | None = DEFAULT_TTL_S
    ) -> str:
        """Create a token, and return its secret. The cluster stores only a hash of it.

        Args:
            principal: by default ``name``. A principal can have several tokens.
            ttl_s: the token expires after this time, by default 90 days. None: never.
        """
        if ttl_s is not None and not 0.001 <= ttl_s <= MAX_TTL_S:
            raise InvalidArgument(f"ttl_s must be 0.001 s to 100 years, or None, not {ttl_s}")
        secret = new_secret()
        request = pb.CreateTokenRequest(
            name=name,
            principal=name if principal is None else principal,
            digest=digest_of(secret),
            ttl_ms=round((ttl_s or 0) * 1000),
        )
        await self._change("CreateToken", request)
        return secret

    async def revoke_token(self, name: str) -> None:
        """Delete a token, and end its open calls. Raises NotFound."""
        await self._change("RevokeToken", pb.RevokeTokenRequest(name=name))

    async def add(self, *rules: Rule) -> None:
        """Add up to 100 rules together. Those that exist already are no error."""
        await self._change("AddRules", pb.RulesRequest(rules=_fields(rules, Rule)))

    async def remove(self, *rules: Rule) -> None:
        """Remove up to 100 rules together, and end the calls that needed them.

        Raises:
            NotFound: one of them does not exist. None was removed.
        """
        await self._change("RemoveRules", pb.RulesRequest(rules=_fields(rules, Rule)))

    async def set_subject_rules(self, *rules: SubjectRule) -> None:
        """Replace the rules that give certificates their principals. The first that matches counts.
        Without any, the principal is the common name."""
        request = pb.SetSubjectRulesRequest(rules=_fields(rules, SubjectRule))
        await self._change("SetSubjectRules", request)

    async def enable(self) -> None:
        """Turn permissions on. Then only what a rule allows is possible.

        Raises:
            UnsafeChange: there is no operator, or a node is down or cannot tell nodes from clients.
        """
        await self._change("SetEnabled", pb.SetEnabledRequest(enabled=True))

    async def disable(self) -> None:
        """Turn permissions off. Tokens and rules are kept."""
        await self._change("SetEnabled", pb.SetEnabledRequest(enabled=False))

    async def _change(self, method: str, request: Message) -> None:
        """Make a call that changes something, and note the nodes that have not confirmed it.

        The call may be repeated after an attempt that got no response. ``doubt`` records that,
        because such an attempt may have taken effect.
        """
        with Doubt() as doubt:
            try:
                changed = await self._call(method, request, pb.Changed, doubt)
            except NotFound:
                if not doubt.exists:
                    raise
                return  # an earlier attempt has removed it
        self.unconfirmed_nodes = tuple(changed.unconfirmed_nodes)
        if self.unconfirmed_nodes:
            _log.warning("permissions_not_confirmed", nodes=self.unconfirmed_nodes)

    async def _call(
        self, method: str, request: Message, kind: Any, doubt: Doubt | None = None
    ) -> Any:
        return await self._nodes.call(
            PERMISSIONS_SERVICE + method, request, kind, self._timeout_s, doubt
        )


async def whoami(nodes: Nodes, timeout_s: float) -> Identity:
    """Return the identity under which a node sees this client."""
    response = await nodes.call(
        PERMISSIONS_SERVICE + "WhoAmI", pb.WhoAmIRequest(), pb.Identity, timeout_s
    )
    return Identity(
        response.principal,
        response.method,
        response.token or None,
        response.subject or None,
        response.expires_ms or None,
        response.permissions,
    )


def _fields(rules: Iterable[Any], kind: type) -> list[dict[str, Any]]:
    """Return the fields of each rule, for a request. Raises InvalidArgument unless all rules are
    of the class ``kind``."""
    for rule in rules:
        if not isinstance(rule, kind):
            raise InvalidArgument(
                f"each rule must be a {kind.__name__}, not {type(rule).__name__}: pass a list as "
                "*rules"
            )
    return [asdict(rule) for rule in rules]


class Permissions:
    """Manages the tokens and rules of a cluster. Get it as ``Client.permissions``. Most calls need
    the permission ``grant`` on ``cluster``.

    ``AsyncPermissions`` describes when a change takes effect, and ``unconfirmed_nodes``.
    """

    def __init__(self, permissions: AsyncPermissions, background: BackgroundLoop) -> None:
        """Use ``client.permissions``."""
        self._permissions = permissions
        self._background = background

    @property
    def unconfirmed_nodes(self) -> tuple[str, ...]:
        """The names of the nodes that have not confirmed the last change."""
        return self._permissions.unconfirmed_nodes

    # tools/blocking.py writes the rest of this class: run `make pages`.

    def describe(self) -> PermissionsInfo:
        """Return whether permissions are on, and all rules and tokens, without secrets."""
        return self._background.run(self._permissions.describe())

    def decide(
        self, questions: Iterable[tuple[str, str]], *, principal: str | None = None
    ) -> list[Decision]:
        """Return whether this client may do each of up to 1000 operations on its resource.

        Args:
            questions: such as ``[("read", "topic:orders")]``.
            principal: ask what the rules allow this principal, even while permissions are off.
        """
        return self._background.run(self._permissions.decide(questions, principal=principal))

    def create_token(
        self, name: str, principal: str | None = None, *, ttl_s: float | None = DEFAULT_TTL_S
    ) -> str:
        """Create a token, and return its secret. The cluster stores only a hash of it.

        Args:
            principal: by default ``name``. A principal can have several tokens.
            ttl_s: the token expires after this time, by default 90 days. None: never.
        """
        return self._background.run(self._permissions.create_token(name, principal, ttl_s=ttl_s))

    def revoke_token(self, name: str) -> None:
        """Delete a token, and end its open calls. Raises NotFound."""
        self._background.run(self._permissions.revoke_token(name))

    def add(self, *rules: Rule) -> None:
        """Add up to 100 rules together. Those that exist already are no error."""
        self._background.run(self._permissions.add(*rules))

    def remove(self, *rules: Rule) -> None:
        """Remove up to 100 rules together, and end the calls that needed them.

        Raises:
            NotFound: one of them does not exist. None was removed.
        """
        self._background.run(self._permissions.remove(*rules))

    def set_subject_rules(self, *rules: SubjectRule) -> None:
        """Replace the rules that give certificates their principals. The first that matches counts.
        Without any, the principal is the common name.
        """
        self._background.run(self._permissions.set_subject_rules(*rules))

    def enable(self) -> None:
        """Turn permissions on. Then only what a rule allows is possible.

        Raises:
            UnsafeChange: there is no operator, or a node is down or cannot tell nodes from clients.
        """
        self._background.run(self._permissions.enable())

    def disable(self) -> None:
        """Turn permissions off. Tokens and rules are kept."""
        self._background.run(self._permissions.disable())
