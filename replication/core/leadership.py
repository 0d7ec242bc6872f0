"""The state of a leader (Raft §5.3, §5.4.2; dissertation §3.10, §6.2).

It exists from winning an election to stepping down. :meth:`Leadership.collect` creates the requests
once per turn of the driver, so all batches that were appended in the turn share one request per
follower.

Four terms occur here. The *no-op* is the empty batch with which a leader begins its term. A leader
probes a follower with empty requests while it does not know where their logs agree. A *notice* is
a request that is sent even without batches, as a heartbeat or to tell the commit index. Requests
carry the number of a *read round*, which responses repeat, so the leader knows how recently a
majority has followed it.
"""

from collections.abc import Collection, Sequence
from enum import IntEnum
from math import inf
from typing import Final, NamedTuple

from quorumlog.errors import InvariantViolation, Unavailable
from quorumlog.log.format.batch import Batch, size_of
from quorumlog.replication.core.config import RaftConfig
from quorumlog.replication.core.log_port import RaftLog
from quorumlog.replication.core.members import Members
from quorumlog.replication.core.messages import AppendRequest, AppendResponse, Message, TimeoutNow
from quorumlog.replication.core.progress import Progress, Transfer, find_conflict_by_term
from quorumlog.replication.core.quorum import agreed
from quorumlog.replication.core.reads import Reads
from quorumlog.types import Index, NodeId, Term

_Shared = dict[tuple[int, int], tuple[AppendRequest, int, int]]
"""By first index and limit of bytes: a request, its last index and the size of its batches."""

_OVERDUE_HEARTBEATS: Final = 2
"""A quiesced leader asks for a response again after this many heartbeat intervals."""


class Responses(IntEnum):
    """The responses that the followers owe a quiesced leader, from the best case to the worst."""

    COMPLETE = 0
    AWAITED = 1
    OVERDUE = 2
    """The leader has asked for one again."""
    MISSING = 3
    """A follower does not respond although it was asked again."""


class ColdRead(NamedTuple):
    """Batches for a follower that are not in memory any more. The driver has to read them from
    disk."""

    first_index: Index
    max_bytes: int


class Leadership:
    """The state of a leader during one term: what it knows of its followers, and what it has to
    send them."""

    def __init__(
        self,
        *,
        node_id: NodeId,
        term: Term,
        config: RaftConfig,
        log: RaftLog,
        members: Members,
        now: float,
    ) -> None:
        """``log`` ends before the no-op that opens ``term``."""
        self.first_index = log.next_index
        """The index of this term's no-op. When it is committed, all batches before it are, too."""
        self.transfer: Transfer | None = None
        self.step_down_by: float | None = None
        """When a leader that is no longer a voter steps down at the latest; None on a voter."""
        self.due = True
        """Whether :meth:`collect` may have something to send."""
        self.cold_reads: dict[NodeId, ColdRead] = {}
        """What followers that are far behind need next. The driver passes it to
        :meth:`RaftCore.feed`."""
        self.is_changing_members = True
        """False if the configuration is known to be committed and final, with this node as a
        voter."""
        self._node_id = node_id
        self._term = term
        self._config = config
        self._log = log
        self._end = log.end
        self._members = members
        self._elected_alone = members.voting == (node_id,)
        self.reads = Reads(
            now, keep_s=config.election_timeout_s, max_waiting=config.max_waiting_reads
        )
        self._lease_ended = False
        """Set by a transfer, because its target may be elected without waiting for a timeout."""
        self._is_quiesced = False
        self._heartbeat_at = now + config.heartbeat_s
        self._commit_notice: tuple[float, Index] | None = None
        """The time by which all followers have to be told of a commit index, and that index."""
        self.peers: dict[NodeId, Progress] = {}
        """The other members."""
        self._removed: dict[NodeId, Progress] = {}
        """Former members that still have to learn of their removal."""
        self.commit_bound = 0.0
        """No follower has acknowledged a later batch, so none is on a majority. Infinite if this
        node is the only voter."""
        self._has_asked_in_vain = False
        self._loading: Collection[NodeId] = ()
        self.has_peers = members.all_nodes != (node_id,)
        """Whether this leader sends messages to any other node."""
        # Most followers have all batches before the no-op, so it is sent to all of them without a
        # probe.
        self._set_peers(now, probing=False)

    def progress_of(self, peer: NodeId) -> Progress | None:
        return self.peers.get(peer)

    @property
    def is_transferring(self) -> bool:
        """Whether another member is to lead soon. Proposals are refused until then."""
        return self.transfer is not None or self.step_down_by is not None

    @property
    def is_busy(self) -> bool:
        """Whether requests, reads or a transfer are pending."""
        return self.due or self.is_transferring or bool(self.reads.waiting)

    @property
    def deadline(self) -> float:
        """When this leader next has something to do without an input."""
        deadline = self._heartbeat_at if self.peers else inf
        if self.step_down_by is not None:
            deadline = min(deadline, self.step_down_by)
        if self._commit_notice is not None and self._commit_notice[0] < deadline:
            deadline = self._commit_notice[0]
        if self.transfer is not None:
            deadline = min(deadline, self.transfer.deadline)
        return deadline

    # -- inputs --------------------------------------------------------------------------------

    def batches_proposed(self, now: float) -> None:
        if self.has_peers:
            self.due = True
        if self._is_quiesced and self.reads.count:
            # The group has readers. The requests with these batches extend its lease at no cost.
            self.reads.renew_round(now, self._config.heartbeat_s)

    def noop_persisted(self) -> None:
        """The term is durable, so even a leader that has elected itself may announce it."""
        self.due = True

    def set_members(self, members: Members, now: float) -> None:
        """``members`` applies from the last batch in the log on.

        Removed members still receive that batch, and later its commit index
        (:meth:`final_messages_to_removed`). A member that knows of its removal starts no elections.
        """
        self._members = members
        self.is_changing_members = True
        before = self.peers
        self._set_peers(now, probing=True)
        self._removed = {peer: before[peer] for peer in before if peer not in self.peers}
        self.has_peers = bool(self.peers or self._removed)
        for progress in self._removed.values():
            progress.request_notice()
        if self.transfer is not None and self.transfer.target not in members.voters:
            self.transfer = None
        self.due = True

    def end_members_change(self) -> None:
        """The configuration is committed."""
        if self._members.outgoing or self._node_id not in self._members.voters:
            raise InvariantViolation(f"{self._node_id} cannot go on leading {self._members}")
        self.is_changing_members = False

    def tick(self, now: float) -> None:
        """End a transfer that has taken too long, and send heartbeats if they are due."""
        if self.transfer is not None and now >= self.transfer.deadline:
            self.transfer = None
        if now >= self._heartbeat_at:
            self._heartbeat_at = now + self._config.heartbeat_s
            self.reads.open_round(now)
            self.notify_all()

    def notify_commit(self, commit_index: Index, now: float) -> None:
        """Send an overdue commit index to the followers that no request has told about it. A newer
        commit index gets its own notice."""
        if self._commit_notice is None or now < self._commit_notice[0]:
            return
        overdue_index, self._commit_notice = self._commit_notice[1], None
        for progress in self.peers.values():
            if progress.sent_commit_index < overdue_index:
                progress.request_notice()
                self.due = True
        if overdue_index < commit_index:
            self.commit_advanced(commit_index, now)

    def commit_advanced(self, commit_index: Index, now: float) -> None:
        """Plan a notice of ``commit_index``, in case no request with batches carries it soon."""
        if self._commit_notice is None and self.peers:
            self._commit_notice = now + self._config.commit_notice_s, commit_index

    def note_contact(self, peer: NodeId, now: float) -> None:
        """``peer`` has sent a response of this term, which will be handled later or never."""
        self.peers[peer].note_contact(now)

    def note_loading(self, peers: Collection[NodeId]) -> None:
        """``peers`` could not serve at once, so they are the last choice as successors."""
        self._loading = peers

    def handle_response(self, peer: NodeId, response: AppendResponse, now: float) -> None:
        """Handle a response of this term. Responses of removed nodes are ignored.

        Raises:
            InvariantViolation: the peer claims a batch or a read round that does not exist.
        """
        progress = self.peers.get(peer)
        if progress is None:
            return
        was_asked = progress.responded(now)
        if response.read_round > progress.confirmed_round:
            self._note_round(peer, progress, response.read_round)
        last_index = self._end.last_index
        # A refusal shows a lost request, and a higher index a lost response.
        if was_asked and response.success and response.match_index <= progress.match_index:
            self._has_asked_in_vain = True
        if response.success:
            if response.match_index > last_index:
                raise InvariantViolation(
                    f"{peer} has batch {response.match_index} of term {self._term}, "
                    f"its leader's log ends at {last_index}"
                )
            progress.acknowledged(response.match_index, last_index, now)
            if response.match_index > self.commit_bound:
                self.commit_bound = response.match_index
        elif not progress.is_refusal_stale(response.rejected_index):
            agreement = find_conflict_by_term(
                self._log, response.conflict_index, response.conflict_term
            )
            progress.refused(response.rejected_index, agreement, self._log.start_index)
        if progress.notice_due or progress.next_index <= last_index:
            self.due = True
        transfer = self.transfer
        if transfer is not None and transfer.target == peer:
            self.due = True
            if transfer.sent_in_round is not None and response.read_round > transfer.sent_in_round:
                # The target still follows: TimeoutNow was lost or not obeyed.
                self.transfer = None

    def _note_round(self, peer: NodeId, progress: Progress, number: int) -> None:
        if number > self.reads.round:
            raise InvariantViolation(
                f"{peer} answers round {number} of term {self._term}, which was never started"
            )
        progress.confirm_round(number, self.reads.opened_at(number))

    def read(self, commit_index: Index, now: float) -> int:
        """Confirm with the other members that this node still leads. Returns the number of the
        read; raises Overloaded."""
        # Before the no-op is committed, a leader may not know the commit index (dissertation §6.4).
        number = self.reads.wait(max(commit_index, self.first_index), now)
        self.notify_all()
        return number

    def take_confirmed_reads(self, commit_index: Index) -> list[tuple[int, Index]]:
        """The reads that a majority has confirmed since the last call: (number, index)."""
        reads = self.reads
        peers = self.peers
        confirmed_round = agreed(
            self._members,
            lambda voter: reads.round if voter == self._node_id else peers[voter].confirmed_round,
        )
        return reads.take_confirmed(confirmed_round, commit_index)

    def start_transfer(self, target: NodeId, since: float) -> None:
        """Transfer leadership to ``target``, another voter, within one election timeout after
        ``since``."""
        self.transfer = Transfer(target, since + self._config.election_timeout_s)
        self.due = True

    def final_messages_to_removed(self, commit_index: Index) -> list[tuple[NodeId, Message]]:
        """The configuration is committed. The last messages to the members that it removed."""
        if not self._removed:
            return []
        removed, self._removed = self._removed, {}
        self.has_peers = bool(self.peers)
        start_index = self._log.start_index
        return [
            (peer, self._request(max(progress.next_index, start_index), commit_index, []))
            for peer, progress in removed.items()
        ]

    def schedule_step_down(self, since: float) -> None:
        """This node is no longer a voter. It steps down within an election timeout after
        ``since``."""
        if self.step_down_by is None:
            self.step_down_by = since + self._config.election_timeout_s
            self.transfer = None

    def notify_all(self) -> None:
        """Send a request to every member with the next :meth:`collect`."""
        for progress in self.peers.values():
            progress.request_notice()
        self.due = True

    # -- a quiesced leader ---------------------------------------------------------------------

    def quiesce(self, others: Collection[NodeId]) -> None:
        """The group is quiesced with the followers ``others``."""
        self._is_quiesced = True
        for peer, progress in self.peers.items():
            if peer in others:
                progress.quiesce()
            else:
                self.leave_out(peer)

    def leave_out(self, peer: NodeId) -> None:
        """The group is quiesced without ``peer``. Requests would make it believe that its leader
        is active, so it gets none."""
        progress = self.peers.get(peer)
        if progress is not None:
            progress.leave_out()
            # It is not fed, so its read would be repeated without end.
            self.cold_reads.pop(peer, None)

    def resume(self, now: float) -> None:
        """The quiescence ends."""
        self._is_quiesced = False
        self.note_caught_up(now)
        for progress in self.peers.values():
            progress.resume(now)
        self.notify_all()

    def note_caught_up(self, now: float) -> None:
        """Note which followers have the whole log. No responses to heartbeats show that while the
        group is quiesced."""
        last_index = self._end.last_index
        for progress in self.peers.values():
            progress.note_caught_up(last_index, now)

    def take_commit_notice(self, peer: NodeId, commit_index: Index) -> bool:
        """Whether the node has to tell ``peer`` of ``commit_index``. It then counts as told."""
        progress = self.peers.get(peer)
        if progress is None or progress.is_left_out or progress.sent_commit_index >= commit_index:
            return False
        progress.commit_sent(commit_index)
        return True

    def take_asked_in_vain(self) -> bool:
        """Whether, since the last call, a follower that was asked again was only slow."""
        has_asked_in_vain, self._has_asked_in_vain = self._has_asked_in_vain, False
        return has_asked_in_vain

    def check_responses(self, now: float, slack_s: float, patience_s: float) -> Responses:
        """Send an empty request to each follower whose response is overdue. As a heartbeat would,
        it finds a lost request, and makes up for a lost response.

        A follower that ignores these requests for an election timeout is left out. A response to
        batches may take ``patience_s`` longer than one to a read, which waits for no disk.
        """
        config, reads, last_index = self._config, self.reads, self._end.last_index
        overdue_since = now - _OVERDUE_HEARTBEATS * config.heartbeat_s - slack_s
        result = Responses.COMPLETE
        for progress in self.peers.values():
            if progress.is_left_out:
                continue
            owes_round = reads.waiting and progress.confirmed_round < reads.round
            if progress.match_index == last_index and not owes_round:
                progress.note_caught_up(last_index, now)
            elif progress.waits_since + (0.0 if owes_round else patience_s) > overdue_since:
                result = max(result, Responses.AWAITED)
            else:
                timeout_s = config.election_timeout_s + slack_s
                if progress.ask_again(now, timeout_s, for_batches=not owes_round):
                    self.due = True
                    result = max(result, Responses.OVERDUE)
                else:
                    result = Responses.MISSING
        return result

    # -- questions -----------------------------------------------------------------------------

    @property
    def behind_start(self) -> tuple[NodeId, ...]:
        """The followers that need batches from before the start of this leader's log."""
        # A plain loop, because this runs after every input.
        behind: tuple[NodeId, ...] = ()
        for peer, progress in self.peers.items():
            if progress.needs_state:
                behind += (peer,)
        return behind

    def most_advanced_voter(self) -> NodeId | None:
        """The other voter with the most of this leader's log, or None.

        Of several, the one with the latest contact. A loading one only if all are loading.
        """
        peers = self.peers
        voters = [voter for voter in self._members.voters if voter in peers]
        return max(
            [voter for voter in voters if voter not in self._loading] or voters,
            key=lambda voter: (peers[voter].match_index, peers[voter].last_contact_at),
            default=None,
        )

    def check_caught_up(self, peer: NodeId, commit_index: Index, now: float) -> None:
        """Refuse a new voter that the group would have to wait for.

        It may lack batches that are in flight to it, at most ``max_inflight_bytes``, as every
        follower does under a steady load. It must have acknowledged the first batch of the term,
        because before that the leader only assumes what the follower has. Raises Unavailable with
        the number of batches.
        """
        progress = self.peers[peer]
        is_alive = progress.last_contact_at > now - self._config.election_timeout_s
        is_behind = progress.probing or progress.next_index <= commit_index
        if is_behind or progress.match_index < self.first_index or not is_alive:
            reason = "" if is_alive else " and does not answer"
            raise Unavailable(
                f"{peer} has not caught up: it has {progress.match_index} of {commit_index} batches"
                f"{reason}; try again later"
            )

    def quorum_match(self, durable_index: Index) -> Index:
        """The last index that is durable on a majority. This node's log is durable through
        ``durable_index``.

        It is committed only if its batch is of this term (§5.4.2).
        """
        if not self.peers:
            return durable_index
        matches = {self._node_id: durable_index}
        for peer, progress in self.peers.items():
            matches[peer] = progress.match_index
        return agreed(self._members, matches.__getitem__)

    def holds_lease(self, now: float) -> bool:
        """Whether no other member can have been elected yet
        (:mod:`~quorumlog.replication.core.reads`)."""
        peers, confirmed_at = self.peers, now
        if peers:
            confirmed_at = agreed(
                self._members,
                lambda voter: now if voter == self._node_id else peers[voter].confirmed_at,
            )
        lease_s = self._config.lease_fraction * self._config.election_timeout_s
        return not self._lease_ended and now < confirmed_at + lease_s

    def has_quorum_contact(self, now: float) -> bool:
        """Whether a majority, including this node, has responded within the last election
        timeout."""
        peers = self.peers
        last_contact_at = agreed(
            self._members,
            lambda voter: now if voter == self._node_id else peers[voter].last_contact_at,
        )
        return last_contact_at > now - self._config.election_timeout_s

    # -- outputs -------------------------------------------------------------------------------

    def collect(self, commit_index: Index, durable_index: Index) -> list[tuple[NodeId, Message]]:
        """The requests to send now. Followers with the same next index share one request object."""
        self.due = False
        if self._elected_alone and durable_index < self.first_index:
            # A single voter elects itself without any message that proves its term durable. So it
            # must not announce the term before the no-op is durable. noop_persisted() makes this
            # due again.
            return []
        messages: list[tuple[NodeId, Message]] = []
        shared: _Shared = {}
        for peer, progress in self.peers.items():
            if not progress.is_left_out:
                self._collect_for(peer, progress, commit_index, shared, messages)
        for peer, progress in self._removed.items():
            if progress.notice_due:
                self._collect_for(peer, progress, commit_index, shared, messages)
        if self.cold_reads:
            # A removed member is not fed, so its read would be repeated without end.
            for peer in self.cold_reads.keys() - self.peers.keys():
                del self.cold_reads[peer]
        if messages:
            self.reads.round_sent()
            if self._commit_notice is not None:
                self._drop_notice_if_sent(commit_index)
        transfer = self.transfer
        if (
            transfer is not None
            and transfer.sent_in_round is None
            and self.peers[transfer.target].match_index == self._end.last_index
        ):
            transfer.order_sent(self.reads.round)
            self._lease_ended = True
            messages.append((transfer.target, TimeoutNow(self._term)))
        return messages

    def _drop_notice_if_sent(self, commit_index: Index) -> None:
        """Under a steady load, requests with batches carry the commit index, and no tick is due."""
        for progress in self.peers.values():
            if progress.sent_commit_index < commit_index:
                return
        self._commit_notice = None

    def _collect_for(
        self,
        peer: NodeId,
        progress: Progress,
        commit_index: Index,
        shared: _Shared,
        messages: list[tuple[NodeId, Message]],
    ) -> None:
        """Add the requests for one follower to ``messages``: as many batches as its window allows,
        or else a notice if one is due."""
        log, config = self._log, self._config
        if self.cold_reads:
            self.cold_reads.pop(peer, None)
        if progress.next_index <= commit_index and progress.next_index < log.start_index:
            # The log does not have these batches any more. A probe at its start keeps contact to
            # the follower.
            progress.probe(log.start_index)
        is_informed = False
        log_end = self._end.last_index
        inflight = progress.inflight
        while progress.next_index <= log_end and not progress.probing:
            room_bytes = config.max_inflight_bytes - progress.inflight_bytes
            if room_bytes <= 0 or len(inflight) >= config.max_inflight_messages:
                break
            first_index = progress.next_index
            limit_bytes = min(room_bytes, config.max_append_bytes)
            if first_index < log.memory_index:
                self.cold_reads[peer] = ColdRead(first_index, limit_bytes)
                break
            key = first_index, limit_bytes
            if key not in shared:
                batches = log.slice(first_index, limit_bytes)
                request = self._request(first_index, commit_index, batches)
                shared[key] = request, batches[-1].header.last_index, size_of(batches)
            request, last_index, size_bytes = shared[key]
            if (
                inflight
                and not progress.notice_due
                and last_index == log_end
                and size_bytes < config.coalesce_bytes
            ):
                break  # a small request waits for the next response of the follower
            progress.sent(last_index, size_bytes)
            messages.append((peer, request))
            is_informed = True
        if progress.take_notice() and not is_informed:
            messages.append((peer, self._request(progress.next_index, commit_index, [])))
            # A quiesced leader does not always notice the loss of an empty request, and sends no
            # heartbeat after it. So the follower still needs the commit notice of the node.
            is_informed = not self._is_quiesced
        if is_informed:
            progress.commit_sent(commit_index)

    def feed(self, peer: NodeId, batches: Sequence[Batch], commit_index: Index) -> Message | None:
        """The request for ``peer`` with ``batches``, which were read for its entry in
        ``cold_reads``.

        None if it needs other batches by now.
        """
        progress = self.peers.get(peer)
        if progress is None or progress.probing or progress.is_left_out or not batches:
            return None
        first = batches[0].header
        is_next = first.index <= progress.next_index < first.next_index
        if not is_next or first.index < self._log.start_index:
            return None
        progress.sent(batches[-1].header.last_index, size_of(batches))
        progress.commit_sent(commit_index)
        self.due = True
        return self._request(first.index, commit_index, batches)

    def _request(
        self, first_index: int, commit_index: Index, batches: Sequence[Batch]
    ) -> AppendRequest:
        # A GAP may begin before ``first_index``. The follower skips the part that it has.
        prev_index = Index((batches[0].header.index if batches else first_index) - 1)
        # From its no-op on, the log of a leader has only batches of its own term.
        is_own = prev_index >= self.first_index
        prev_term = self._term if is_own else self._log.term_at(prev_index)
        return AppendRequest(
            self._term, prev_index, prev_term, commit_index, tuple(batches), self.reads.round
        )

    def _set_peers(self, now: float, *, probing: bool) -> None:
        members = self._members
        next_index = self._log.next_index
        self.commit_bound = inf if members.voting == (self._node_id,) else next_index - 1
        self.peers = {
            peer: self.peers.get(peer) or Progress(next_index, now, probing=probing)
            for peer in members.all_nodes
            if peer != self._node_id
        }
