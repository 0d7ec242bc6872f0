"""Asks the process at an address for its identity, to confirm what gossip claims about the node.

Any member can spread false gossip about a node. So an address enters the metadata only after the
process at that address has confirmed it.
"""

import asyncio
import re
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, NamedTuple

from quorumlog._base.ports import Clock
from quorumlog._base.runtime.backoff import Backoff
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.tasks import gather
from quorumlog._shared.net.peer_calls import Introduction
from quorumlog.errors import QuorumlogError
from quorumlog.server.metadata.model import NodeInfo

MAX_CHECKS: Final = 8
"""Addresses that are asked in one call; the others follow in the next one. Gossip can contain
thousands of claims."""

IDENTIFY_TIMEOUT_S: Final = 2.0

RETRY_DELAYS_S: Final = (1.0, 15.0)
"""The first and the longest delay after a refusal. The delay doubles with each refusal."""

_ADDRESS = re.compile(r"([^\s:/\[\]]+|\[[0-9a-fA-F:.]+\]):[0-9]{1,5}")
"""HOST:PORT. gRPC also accepts other targets, for example the names of files."""

_log = get_logger(__name__)


def is_address(text: str) -> bool:
    """Whether ``text`` is HOST:PORT."""
    return _ADDRESS.fullmatch(text) is not None


async def objection_to(
    claim: NodeInfo, cluster_id: str, identify: Callable[[str], Awaitable[Introduction]]
) -> str:
    """The reason to refuse ``claim``; empty if the process at its address confirms it.

    Returns within two seconds."""
    if not is_address(claim.address):
        return f"{claim.address!r} must have the form HOST:PORT"
    try:
        async with asyncio.timeout(IDENTIFY_TIMEOUT_S):
            introduction = await identify(claim.address)
    except TimeoutError:
        return f"no node answers at {claim.address} within {IDENTIFY_TIMEOUT_S:g} s"
    except QuorumlogError as error:
        return f"no node answers at {claim.address}: {error}"
    if introduction.node != claim.id:
        return f"the node at {claim.address} is {introduction.node}"
    # The id is empty while the node is joining: it has asked this cluster.
    if introduction.cluster_id not in ("", cluster_id):
        return f"the node at {claim.address} belongs to cluster {introduction.cluster_id}"
    if introduction.address != claim.address:
        return f"node {claim.id} answers at {claim.address}, but advertises {introduction.address}"
    return ""


class _Refusal(NamedTuple):
    """Why a claim was last refused, and when it is checked again."""

    reason: str
    backoff: Backoff
    retry_at_s: float


class ClaimCheck:
    """The checker of *claims*: what gossip says about the id, name and address of a node.

    It remembers its refusals, so that a false claim is checked less and less often.
    """

    def __init__(
        self, cluster_id: str, identify: Callable[[str], Awaitable[Introduction]], clock: Clock
    ) -> None:
        """``identify`` returns the identity of the process at an address. It raises QuorumlogError
        if none answers."""
        self._cluster_id = cluster_id
        self._identify = identify
        self._clock = clock
        self._refused: dict[NodeInfo, _Refusal] = {}

    async def confirmed(self, claims: Sequence[NodeInfo]) -> list[NodeInfo]:
        """The ``claims`` that the process at their address confirms; within two seconds.

        A refused claim is checked again after a delay. ``claims`` must contain all present claims:
        the state of all others is deleted.
        """
        for claim in self._refused.keys() - set(claims):
            del self._refused[claim]
        now = self._clock.monotonic_s()
        due = [claim for claim in claims if self._due_s(claim) <= now]
        # New claims first, then the longest wait: many false claims must not delay a true one.
        due = sorted(due, key=self._due_s)[:MAX_CHECKS]
        reasons = await gather(
            *(objection_to(claim, self._cluster_id, self._identify) for claim in due)
        )
        for claim, reason in zip(due, reasons, strict=True):
            self._record(claim, reason)
        return [claim for claim, reason in zip(due, reasons, strict=True) if not reason]

    def _due_s(self, claim: NodeInfo) -> float:
        refusal = self._refused.get(claim)
        return float("-inf") if refusal is None else refusal.retry_at_s

    def _record(self, claim: NodeInfo, reason: str) -> None:
        before = self._refused.pop(claim, None)
        if not reason:
            return
        backoff = Backoff(*RETRY_DELAYS_S) if before is None else before.backoff
        self._refused[claim] = _Refusal(
            reason, backoff, self._clock.monotonic_s() + backoff.next_s()
        )
        if before is None or before.reason != reason:
            _log.warning("node_claim_refused", node=claim.id, name=claim.name, reason=reason)
