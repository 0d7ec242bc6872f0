"""The write path of a node: a few stages, each of which takes all Raft groups that have work.

A *pass* is one run of the stages. It takes the inputs of a turn of the event loop, or all that
arrived while the last flush ran. So under load the passes grow, and their number does not.

=============  ==============================================================================
stage          what it does
=============  ==============================================================================
receive        appends the batches of a frame, and counts its acknowledgements
drive          lets each driver handle what is unusual: votes, refusals, members, timers
send           one frame to each node, with the new batches of all groups that this one leads
sync           one flush for all groups (``journal/``), or one for each (``persister.py``)
acknowledge    one frame to each leader; a leader counts its own disk
apply          passes committed batches to the state machines, and so answers the producers
=============  ==============================================================================

A group is *steady* while it is quiesced, or once its driver has found that it has no other member.
Then the stages call its core and its applier directly. Any other group also passes through its
driver after each change.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Protocol, runtime_checkable

from quorumlog._base.ports import Clock, PeerTransport
from quorumlog._base.runtime.logger import get_logger
from quorumlog.errors import ProtocolError
from quorumlog.replication.batch_memory import SMALL_BYTES, BatchMemory
from quorumlog.replication.catch_up.messages import FIRST_TYPE
from quorumlog.replication.catch_up.pacing import CommitTimer
from quorumlog.replication.commit_publisher import CommitPublisher
from quorumlog.replication.core.messages import AppendRequest, AppendResponse
from quorumlog.replication.journal.journal import Journal
from quorumlog.replication.quiescence.notices import CommitNotices
from quorumlog.replication.replica import Replica
from quorumlog.replication.wire import decode, encode
from quorumlog.replication.worklists import Worklists
from quorumlog.types import METADATA_GROUP, Buffer, Index, NodeId, RaftGroupId, Term

Frame = Sequence[tuple[RaftGroupId, memoryview]]
"""Messages that have arrived together, each with its group."""

_log = get_logger(__name__)


@runtime_checkable
class FrameTransport(Protocol):
    """A :class:`~quorumlog._base.ports.PeerTransport` that also takes and delivers lists of
    messages."""

    def send_frame(self, peer: NodeId, messages: Sequence[tuple[RaftGroupId, Buffer]]) -> bool:
        """As ``send`` for each message, but at once if possible. False: some have to wait."""
        ...

    def on_frame(self, handler: Callable[[NodeId, Frame], None]) -> None:
        """As ``on_message``, with the messages that arrive together."""
        ...


class _MessageByMessage:
    """The :class:`FrameTransport` for a program's own transport, which knows no frames."""

    def __init__(self, transport: PeerTransport, replicas: dict[RaftGroupId, Replica]) -> None:
        self._transport = transport
        self._replicas = replicas

    def send_frame(self, peer: NodeId, messages: Sequence[tuple[RaftGroupId, Buffer]]) -> bool:
        for group, payload in messages:
            try:
                self._transport.send(peer, group, payload)
            except Exception as error:
                # Otherwise it is a commit notice, which may be lost.
                if group in self._replicas:
                    self._replicas[group].fail(error)
        return False

    def on_frame(self, handler: Callable[[NodeId, Frame], None]) -> None:
        self._transport.on_message(lambda peer, group, payload: handler(peer, [(group, payload)]))


class Pipeline:
    """The stages of one node. Called in its event loop. An exception fences the replica that it
    concerns, and the pass continues with the others."""

    def __init__(
        self,
        *,
        work: Worklists[Replica],
        replicas: dict[RaftGroupId, Replica],
        transport: PeerTransport,
        clock: Clock,
        journal: Journal,
        notices: CommitNotices,
        publisher: CommitPublisher,
        commit_timer: CommitTimer,
        receive_other: Callable[[NodeId, RaftGroupId, memoryview], None],
        memory: BatchMemory,
    ) -> None:
        """``receive_other`` gets the messages that are not for a Raft core."""
        self._work = work
        self._replicas = replicas
        self._transport = (
            transport
            if isinstance(transport, FrameTransport)
            else _MessageByMessage(transport, replicas)
        )
        self._clock = clock
        self._journal = journal
        self._notices = notices
        self._publisher = publisher
        self._commit_timer = commit_timer
        self._receive_other = receive_other
        self._memory = memory
        self._is_sync_late = False
        """The last pass has left its flush to this one."""
        work.connect(self._until_flush, self._after_flush)
        self._transport.on_frame(self._receive)

    def _receive(self, sender: NodeId, frame: Frame) -> None:
        """Pass each message to its group. A group that refuses one does not hold up the others.

        Raises what ``receive_other`` raises, after the rest of the frame.
        """
        work, replicas, now = self._work, self._replicas, self._clock.monotonic_s()
        answerable: list[Replica] = []
        failure: Exception | None = None
        for group, payload in frame:
            replica = replicas.get(group)
            if replica is None or (payload and payload[0] >= FIRST_TYPE):
                try:
                    self._receive_other(sender, group, payload)
                except Exception as error:
                    failure = error
                continue
            if not replica.takes_part:
                continue
            try:
                message = decode(payload)
            except ProtocolError as error:
                _log.warning("peer_message_refused", group=group, peer=sender, error=str(error))
                continue
            try:
                if (
                    isinstance(message, AppendRequest)
                    and not self._memory.admits_received(len(payload))
                    and _can_wait(replica, sender, message, len(payload))
                ):
                    _keep_contact(replica, sender, message, now)
                elif replica.core.quiesced and isinstance(message, AppendRequest):
                    self._receive_request(replica, sender, message, now)
                elif replica.core.quiesced and isinstance(message, AppendResponse):
                    self._receive_response(replica, sender, message, now, answerable)
                else:
                    replica.receive(sender, message)
            except Exception as error:
                replica.fail(error)
        # Producers and readers wait for these commits, and no later input can add to them.
        if answerable:
            self._apply(answerable)
        if work.to_sync or work.to_send or work.to_apply:
            work.wake()
        if failure is not None:
            raise failure

    def _receive_request(
        self, replica: Replica, sender: NodeId, request: AppendRequest, now: float
    ) -> None:
        core = replica.core
        # A follower whose disk has fallen behind is left to its driver.
        if replica.persister.messages or not core.is_routine_request(sender, request):
            replica.receive(sender, request)
            return
        commit_index = core.commit_index
        core.receive_request(sender, request, now)
        acknowledgements = core.outbox.take_acknowledgements()
        if not acknowledgements:
            replica.driver.schedule_drain()
            return
        replica.persister.send_after_flush(acknowledgements)
        self._work.to_sync.add(replica)
        if core.commit_index > commit_index:
            self._work.to_apply.add(replica)

    def _receive_response(
        self,
        replica: Replica,
        sender: NodeId,
        response: AppendResponse,
        now: float,
        answerable: list[Replica],
    ) -> None:
        """Adds ``replica`` to ``answerable`` if this commits batches or confirms reads."""
        core = replica.core
        if not core.is_routine_response(response):
            replica.receive(sender, response)
            return
        commit_index = core.commit_index
        core.receive_response(sender, response, now)
        if core.commit_index > commit_index or core.outbox.events:
            answerable.append(replica)
        if core.leadership is not None and core.leadership.due:
            self._work.to_send.add(replica)

    def _until_flush(self) -> None:
        work = self._work
        if work.to_drive:
            self._drive()
        if work.to_send:
            self._send()
        has_sent_all = not work.frames or self._post()
        if work.to_sync or self._journal.is_due:
            # A flush in the event loop must not delay frames that leave in its next turn.
            self._is_sync_late = not (has_sent_all or self._is_sync_late)
            if not self._is_sync_late:
                self._sync()

    def _after_flush(self) -> None:
        work = self._work
        if work.durable:
            self._acknowledge()
        if work.frames:
            self._post()
        if work.to_apply or work.committed:
            self._apply(work.to_apply.take())
        if work.to_sync or work.to_send or work.to_drive or self._journal.is_due:
            work.wake()

    def _drive(self) -> None:
        to_drive = self._work.to_drive.take()
        for replica in to_drive:
            replica.driver.drain()
        self._commit_timer.start(to_drive)

    def _send(self) -> None:
        work = self._work
        frames = work.frames
        to_send = work.to_send.take()
        for replica in to_send:
            core = replica.core
            leadership = core.leadership
            if leadership is None or not leadership.due or not replica.takes_part:
                continue
            try:
                shared = None
                for peer, request in leadership.collect(core.commit_index, core.durable_index):
                    if request is not shared:
                        shared, entry = request, (replica.group, encode(request))
                    frames[peer].append(entry)
            except Exception as error:
                replica.fail(error)
            if leadership.cold_reads:
                replica.driver.schedule_drain()
        self._commit_timer.start(to_send)

    def _post(self) -> bool:
        """Send the frames. Returns whether all have left."""
        self._notices.add_to_frames()
        frames = self._work.frames
        has_sent_all = True
        while frames:
            peer, messages = frames.popitem()
            if messages:
                has_sent_all &= self._transport.send_frame(peer, messages)
        return has_sent_all

    def _sync(self) -> None:
        work, journal = self._work, self._journal
        to_sync = work.to_sync.take()
        together: list[Replica] = []
        apart: list[Replica] = []
        for replica in to_sync:
            persister = replica.persister
            if replica.can_flush:
                (together if persister.may_use_journal else apart).append(replica)
            elif persister.is_flushing:
                persister.flush_again()
        if together or journal.is_due:
            apart += journal.take(together)
        for replica in apart:
            try:
                replica.persister.flush()
            except Exception as error:
                replica.fail(error)

    def _acknowledge(self) -> None:
        work, now = self._work, self._clock.monotonic_s()
        frames = work.frames
        while work.durable:
            replica, flushed, messages = work.durable.popleft()
            if replica.failure is not None:
                continue
            core = replica.core
            try:
                for peer, message in messages:
                    frames[peer].append((replica.group, encode(message)))
                commit_index = core.commit_index
                if flushed is not None and replica.takes_part:
                    core.persisted(flushed.last_index, flushed.last_term, now)
            except Exception as error:
                replica.fail(error)
                continue
            if core.commit_index > commit_index or not core.quiesced:
                work.to_apply.add(replica)

    def _apply(self, replicas: Iterable[Replica]) -> None:
        work = self._work
        for replica in replicas:
            if not replica.takes_part:
                continue
            try:
                if replica.is_steady:
                    replica.apply_committed()
                else:
                    replica.driver.drain()
            except Exception as error:
                replica.fail(error)
        if work.to_notify:
            self._notices.committed(work.to_notify.take())
        if work.committed:
            self._publisher.committed(work.committed.take())
            self._commit_timer.check()


def _can_wait(replica: Replica, sender: NodeId, request: AppendRequest, size_bytes: int) -> bool:
    """Whether a follower omits ``request`` while the disk of its node is too far behind."""
    core, unflushed_bytes = replica.core, replica.log.unflushed_bytes
    if replica.group == METADATA_GROUP or (sender, request.term) != (core.leader_id, core.term):
        return False
    if replica.is_low_on_space and not unflushed_bytes:
        return False  # only a failed write makes it ask its leader what it may delete
    # A refusal would make the leader send its whole window again.
    follows_gap = request.prev_index > replica.log.last_index
    return follows_gap or (bool(request.batches) and unflushed_bytes + size_bytes > SMALL_BYTES)


def _keep_contact(replica: Replica, sender: NodeId, request: AppendRequest, now: float) -> None:
    """Treat ``request`` as a heartbeat at index 0, where all logs agree. The leader's window stays
    full, until a later heartbeat finds the gap as it would after a lost request."""
    empty = AppendRequest(
        request.term, Index(0), Term(0), request.commit_index, (), request.read_round
    )
    replica.core.receive(sender, empty, now)
    replica.driver.schedule_drain()
