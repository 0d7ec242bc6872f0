"""How a replica that was removed from its group, and is added again, becomes a voter again.

The replica R deleted its log when its group had committed everything through index S without it:
every batch committed until then is durable on a majority of the members that do not include R. R
kept its term and vote, so it does not vote twice. But a former member that does not know of the
change may still request its vote, and R could not tell from its own log that this candidate lacks
committed batches.

So R grants only weak votes (``core/quorum.py``) and is no candidate until its log durably has a
configuration after S that contains R. Then:

- *It has what was committed up to S.* R follows only leaders whose term is not older than its own.
  If R was in the majority that committed its removal, such a leader is not older than that, and has
  all of it (Leader Completeness, Raft §5.4.3). If R was not, all others were, and no member is left
  that lacks it.
- *No member waits for R in vain.* R becomes a voter only after it has acknowledged the
  configuration that made it a learner, which the leader ensures. That configuration is after S, and
  durable then.
"""

from collections.abc import Callable

from quorumlog._base.runtime.logger import get_logger
from quorumlog.replication.catch_up.messages import EndAnswer
from quorumlog.replication.catch_up.owner import Owner
from quorumlog.types import Index, NodeId

_log = get_logger(__name__)


class Rejoin:
    """The check that lets a replica vote again after it was removed and added. It takes the place
    of :class:`~quorumlog.replication.catch_up.recovery.Recovery`, and asks no other member."""

    def __init__(
        self,
        node_id: NodeId,
        replica: Owner,
        settled_index: Index,
        on_recovered: Callable[[], None],
    ) -> None:
        """``on_recovered`` is called once, when the replica may vote."""
        self._node_id = node_id
        self._replica = replica
        self._settled_index = settled_index
        self._on_recovered = on_recovered
        self._is_recovered = False

    def poll(self, now_s: float) -> None:
        replica = self._replica
        core = replica.core
        if not core.recovering or self._is_recovered or self._node_id not in core.members.all_nodes:
            return
        index = core.members_index
        if index == 0 and replica.pending_state is None:
            # The configuration is part of an installed state, and the log continues after that.
            index = replica.restored_index
        if self._settled_index < index <= core.durable_index:
            self._is_recovered = True
            _log.info("replica_rejoined", group=replica.group, index=index)
            self._on_recovered()

    def handle_answer(self, answer: EndAnswer) -> None:
        """Does nothing, because it asks no questions."""
