"""How a replica that has lost batches that it acknowledged becomes a voter again.

The replica R lost its log and kept its term and vote. Raft relies on three properties of a voter:
it votes once in a term (still true, since the vote is on disk), it refuses candidates that lack a
committed batch that it acknowledged, and it keeps what it acknowledged. The last two are lost.

A vote compares only the ends of two logs. So if R knows an upper bound for the end of every log
that it has lost, its *former end*, it grants a full vote to a candidate that is as up to date as
that end and as its new log. Other candidates get at most a weak vote (``core/quorum.py``).

R is no candidate until it again has every committed batch that it ever acknowledged. It asks a
leader L of term T, not older than its own term, where the log of L ends, and gets index E. Then:

- *L has all those batches.* R acknowledged them to leaders of terms up to its own, so of terms up
  to T. Those of earlier terms are in the log of L by Leader Completeness (Raft §5.4.3): at least
  half of the voters have elected L with full votes. Those of term T were created by L.
- *They end at E or before*, also those that L commits later by counting what R acknowledged to it
  before the loss: L had appended them by then, and a leader never removes a batch. For this the
  answer must be newer than the loss, so the question has a number that no earlier answer can have.
- *R has them when its log is durable through E and its batch E is of term T*: then the logs of R
  and L agree up to there (Log Matching).

E is valid under L only. Another leader may have replaced the batch at E, so R asks again after a
change of leader. It also asks again after a restart, since E is not stored. Once R has all these
batches at the same time, it is a normal voter.

If a majority of the voters loses its logs at once, it elects only an intact replica that reaches
enough of their former ends. Otherwise it has no leader, unless one is still running: batches that
only these voters acknowledged may be lost, and no replica assumes otherwise.
"""

from collections.abc import Callable, Sequence
from typing import Final

from quorumlog._base.runtime.logger import get_logger
from quorumlog.replication.catch_up.messages import EndAnswer, EndQuestion
from quorumlog.replication.catch_up.owner import Owner
from quorumlog.types import Index, NodeId, Term

RETRY_S: Final = 0.5
"""A question without an answer is repeated after this time."""

LEADERLESS_WARNING_S: Final = 30.0
"""After this time without a leader, the program logs what the operator can do."""

_log = get_logger(__name__)


class Recovery:
    """Asks where the leader's log ends, and reports when this replica has reached that point.

    Called in the event loop, after every output of the core and at every heartbeat.
    """

    def __init__(
        self,
        node_id: NodeId,
        replica: Owner,
        now_s: float,
        draw_nonce: Callable[[], int],
        ask: Callable[[NodeId, EndQuestion], None],
        on_recovered: Callable[[], None],
        last_resort: str,
    ) -> None:
        """``on_recovered`` is called once, when all batches are in the log again and durable.
        ``last_resort`` is the command that lets the replica vote without them."""
        self._last_resort = last_resort
        self._node_id = node_id
        self._replica = replica
        self._draw_nonce = draw_nonce
        self._ask = ask
        self._on_recovered = on_recovered
        self._is_recovered = False
        self._question: EndQuestion | None = None
        self._asked_at_s = 0.0
        self._end: tuple[Term, Index] | None = None
        self._last_leader_at_s = now_s
        self._has_warned = False

    def poll(self, now_s: float) -> None:
        core = self._replica.core
        if not core.recovering or self._is_recovered:
            return
        if core.leader_id is None:
            # A quiesced leader answers too. The heartbeats of this node then unquiesce it.
            others = [peer for peer in core.members.all_nodes if peer != self._node_id]
            self._ask_if_due(others, now_s)
            self._warn(now_s)
            return
        self._last_leader_at_s = now_s
        if self._end is not None and self._end[0] == core.term:
            self._compare(self._end[1])
        else:
            self._ask_if_due((core.leader_id,), now_s)

    def _ask_if_due(self, peers: Sequence[NodeId], now_s: float) -> None:
        asked, term = self._question, self._replica.core.term
        if asked is not None and asked.term == term and now_s - self._asked_at_s < RETRY_S:
            return
        self._question = EndQuestion(term, self._draw_nonce())
        self._asked_at_s = now_s
        for peer in peers:
            self._ask(peer, self._question)

    def handle_answer(self, answer: EndAnswer) -> None:
        if self._question == EndQuestion(answer.term, answer.nonce):
            # The question stays, so that a replica without a leader repeats it only when it is due.
            self._end = (answer.term, answer.last_index)

    def _compare(self, end: Index) -> None:
        core, log = self._replica.core, self._replica.log
        if core.durable_index < end:
            return
        # After an installed state, the log may start after ``end``. Then everything up to there is
        # committed. The last term comes first, because an outdated batch may be only on disk.
        if end >= log.start_index and not log.last_term == core.term == log.term_at(end):
            return
        self._is_recovered = True
        _log.info("replica_recovered", group=self._replica.group, index=end, term=core.term)
        self._on_recovered()

    def _warn(self, now_s: float) -> None:
        if now_s - self._last_leader_at_s < LEADERLESS_WARNING_S or self._has_warned:
            return
        self._has_warned = True
        _log.error(
            "recovering_without_leader",
            group=self._replica.group,
            waited_s=LEADERLESS_WARNING_S,
            way_out=(
                "this replica has lost batches, and cannot lead until it has copied them from a "
                "leader. Start the other replicas. If a majority of them has lost batches too, run "
                "`quorumlog cluster recover-partitions`. For the metadata, or if no replica is "
                f"intact, stop the nodes instead, and run {self._last_resort} on each, with the "
                "path of its own replica. It shows what is lost, and --yes carries it out"
            ),
        )
