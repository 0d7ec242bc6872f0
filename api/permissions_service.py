"""``quorumlog.permissions.v1.Permissions``: identities, tokens and rules, at any node.

The policy is part of the metadata. So reads use this node's copy, and each change is a metadata
command. After a change, this node waits until the other nodes have applied it (``AwaitChange``). A
revoked token is then refused everywhere, except at the nodes that the response names.
"""

import secrets
from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import asdict
from itertools import accumulate
from operator import attrgetter
from typing import Any, Final

from quorumlog._shared.net.peer_calls import PeerCalls
from quorumlog._shared.permissions.answers import Identity
from quorumlog._shared.permissions.rules import (
    ANONYMOUS,
    NODE,
    check_principal,
    check_question,
    is_of_release_0_4,
)
from quorumlog._shared.permissions.tokens import MAX_TTL_S
from quorumlog.errors import InvalidArgument, Unavailable, UnsafeChange
from quorumlog.protocol._pb import permissions_pb2 as pb
from quorumlog.server.access.callers import Caller
from quorumlog.server.access.gate import Gate
from quorumlog.server.access.needs import decide
from quorumlog.server.admin.metadata_commands import apply_command
from quorumlog.server.broker.roles.cluster import StatusBroker
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.server.metadata.model import NodeInfo
from quorumlog.server.metadata.permissions import check_rule_count
from quorumlog.server.metadata.proposer import wait_for_metadata
from quorumlog.server.status.gossip_view import RUNNING, claims_of
from quorumlog.types import PAGE_BYTES

AUTH_TAG: Final = "auth"
"""A node has this gossip tag if it can tell other nodes from clients."""

MAX_QUESTIONS: Final = 1000
_CONFIRM_S: Final = 1.0
"""The time that each other node gets to apply a change."""
_MAX_NAME_CHARACTERS: Final = 200
"""Keeps a name of any length out of the metadata's log."""

_ORDER: Final = attrgetter("principal", "operation", "resource", "effect")


class PermissionsService:
    """The handlers of the Permissions service."""

    def __init__(self, broker: StatusBroker, gate: Gate, calls: PeerCalls, release: str) -> None:
        self._release = release
        self._broker = broker
        self._gate = gate
        self._calls = calls

    async def WhoAmI(self, request: pb.WhoAmIRequest, caller: Caller) -> pb.Identity:
        is_on = self._broker.metadata.policy.is_on
        identity = asdict(self._identity(caller)) | {"permissions": is_on}
        return pb.Identity(**identity, release=self._release)

    async def Decide(self, request: pb.DecideRequest, caller: Caller) -> pb.DecideResponse:
        """Tell whether a principal may do each of some operations, and which rule decides that.
        Without a principal in the request, the questions are about the caller."""
        if len(request.questions) > MAX_QUESTIONS:
            raise InvalidArgument(
                f"a call must have at most {MAX_QUESTIONS} questions, not {len(request.questions)}"
            )
        if request.principal not in ("", ANONYMOUS):
            check_principal(request.principal)
        metadata = self._broker.metadata
        principal = request.principal or self._identity(caller).principal
        response = pb.DecideResponse(principal=principal)
        for question in request.questions:
            check_question(question.operation, question.resource)
            if not (request.principal or metadata.policy.is_on):
                allowed, reason = True, "permissions are off"
            elif principal == NODE:
                allowed, reason = True, "nodes may do everything"
            else:
                allowed, reason = decide(metadata, principal, question.operation, question.resource)
            response.answers.add(allowed=allowed, reason=reason)
        return response

    async def Describe(self, request: pb.DescribeRequest, caller: Caller) -> pb.Description:
        """Return the policy. If the request has ``after``, the rules come in pages, and only the
        last page has the tokens and the rules for certificates."""
        policy = self._broker.metadata.policy
        rules = sorted(_copies(policy.rules, pb.Rule), key=_ORDER)
        if not request.every_rule:
            rules = [rule for rule in rules if not is_of_release_0_4(rule.operation, rule.resource)]
        if request.HasField("after"):
            rules = rules[bisect_right(rules, _ORDER(request.after), key=_ORDER) :]
            running_bytes = list(accumulate(rule.ByteSize() for rule in rules))
            count = bisect_right(running_bytes, PAGE_BYTES)
            if count < len(rules):
                return pb.Description(enabled=policy.is_on, rules=rules[:count], has_more=True)
        return pb.Description(
            enabled=policy.is_on,
            rules=rules,
            tokens=_copies(policy.tokens.values(), pb.Token),
            subject_rules=_copies(policy.subject_rules, pb.SubjectRule),
        )

    async def CreateToken(self, request: pb.CreateTokenRequest, caller: Caller) -> pb.Changed:
        if request.ttl_ms > MAX_TTL_S * 1000:
            raise InvalidArgument(f"a token must expire within 100 years, not {request.ttl_ms} ms")
        (token,) = _copies([request], metadata_pb2.NewToken)
        decoy_key = secrets.token_hex(32) if token.verifier else ""
        return await self._change(caller, add_token=token, decoy_key=decoy_key)

    async def RevokeToken(self, request: pb.RevokeTokenRequest, caller: Caller) -> pb.Changed:
        return await self._change(caller, revoke_token=request.name[:_MAX_NAME_CHARACTERS])

    async def AddRules(self, request: pb.RulesRequest, caller: Caller) -> pb.Changed:
        return await self._change(caller, add_rules=_rules(request.rules, metadata_pb2.Rule))

    async def RemoveRules(self, request: pb.RulesRequest, caller: Caller) -> pb.Changed:
        return await self._change(caller, remove_rules=_rules(request.rules, metadata_pb2.Rule))

    async def SetSubjectRules(
        self, request: pb.SetSubjectRulesRequest, caller: Caller
    ) -> pb.Changed:
        rules = metadata_pb2.SubjectRules(rules=_rules(request.rules, metadata_pb2.SubjectRule))
        return await self._change(caller, subject_rules=rules)

    async def SetEnabled(self, request: pb.SetEnabledRequest, caller: Caller) -> pb.Changed:
        if request.enabled and not self._broker.metadata.policy.is_on:
            self._check_nodes_can_prove()
        return await self._change(caller, enabled=request.enabled)

    async def AwaitChange(
        self, request: pb.AwaitChangeRequest, caller: Caller
    ) -> pb.AwaitChangeResponse:
        """Return when this node has applied the metadata up to ``request.index``."""
        metadata = self._broker.known_metadata
        if not await wait_for_metadata(
            metadata, lambda: metadata.applied_index >= request.index, _CONFIRM_S
        ):
            raise Unavailable("this node has not received the change yet")
        return pb.AwaitChangeResponse()

    def _identity(self, caller: Caller) -> Identity:
        return self._gate.permit_of(caller.credentials(self._gate.node_tokens)).identity

    def _check_nodes_can_prove(self) -> None:
        """Raise UnsafeChange unless every node is known to tell nodes from clients. Nodes may do
        everything, so a client that could pass as one would bypass all rules."""
        view = self._broker.cluster_status()
        claims = claims_of(view.members, view.cluster_id)
        for node in self._broker.metadata.nodes():
            members = [member for member in claims.get(node.id, ()) if member.state in RUNNING]
            if not members:
                raise UnsafeChange(
                    f"permissions can be turned on only while all nodes are up, and {_name(node)} "
                    "is not: start it, or remove it"
                )
            if any(AUTH_TAG not in member.tags for member in members):
                raise UnsafeChange(
                    f"{_name(node)} cannot tell nodes from clients, so any client could bypass "
                    "the permissions: start all nodes with TLS (tls_mode require), or with "
                    "--auth-mode tokens and --gossip-keys"
                )

    async def _change(self, caller: Caller, **fields: Any) -> pb.Changed:
        """Return when all nodes have applied the change, or have had a second for that."""
        change = metadata_pb2.ChangePermissions(
            now_ms=self._gate.clock.wall_ms(),
            subject=caller.credentials(self._gate.node_tokens).subject,
            **fields,
        )
        index = await apply_command(self._broker, metadata_pb2.Command(change_permissions=change))
        others = [node for node in self._broker.metadata.nodes() if node.id != self._broker.node_id]
        request = pb.AwaitChangeRequest(index=index)
        confirmed = await self._calls.ask_nodes(
            "AwaitChange", request, [node.id for node in others], _CONFIRM_S
        )
        missing = [_name(node) for node in others if node.id not in confirmed]
        return pb.Changed(unconfirmed_nodes=missing)


def _name(node: NodeInfo) -> str:
    return node.name or node.id


def _rules(messages: Sequence[Any], kind: Any) -> list[Any]:
    check_rule_count(len(messages))
    return _copies(messages, kind)


def _copies(values: Any, kind: Any) -> list[Any]:
    """Return a message of ``kind`` for each value, from its attributes with the same names."""
    names = [field.name for field in kind.DESCRIPTOR.fields]
    return [kind(**{name: getattr(value, name) for name in names}) for value in values]
