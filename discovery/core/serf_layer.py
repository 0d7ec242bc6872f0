"""Serf's layer above memberlist: intents, user events and queries.

New messages are broadcast to the other members. The node receives events. It answers only Serf's
own queries (``_serf_…``), and acknowledges others if they ask for that. Answers and relayed
messages are sent to running members only, so that a query cannot direct packets to other addresses.
"""

import re
import zlib
from collections.abc import Collection, Iterable, Mapping
from typing import Final

from quorumlog.discovery.core.intents import Intents
from quorumlog.discovery.core.lamport import LamportClock, RecentMessages
from quorumlog.discovery.core.members import MemberTable
from quorumlog.discovery.core.outbox import Outbox
from quorumlog.discovery.core.output import EventReceived, KeyChange, KeyQueryReceived
from quorumlog.discovery.core.rng import Rng, choose
from quorumlog.discovery.core.updates import UpdateHandler
from quorumlog.discovery.wire.messages import Address, Status, User
from quorumlog.discovery.wire.serf_codec import (
    decode_filter,
    decode_key_request,
    encode_key_answer,
    encode_member,
    encode_serf,
    encode_state,
)
from quorumlog.discovery.wire.serf_messages import (
    NO_FLAGS,
    Intent,
    KeyAnswer,
    Query,
    QueryFlag,
    QueryResponse,
    Relay,
    SerfMessage,
    SerfState,
    UserEvent,
)
from quorumlog.discovery.wire.tags import decode_tags
from quorumlog.errors import ProtocolError

MAX_RELAY_MESSAGES: Final = 1
"""Relay messages in one packet. Serf sends each in a packet of its own."""

MAX_QUERIES: Final = 16
"""Queries in one packet, because each can cause six packets with answers. A packet of 1,400 bytes
has space for about a dozen."""

_CONFLICT: Final = "_serf_conflict"
_KEY_QUERIES: Final[Mapping[str, KeyChange]] = {
    "_serf_install-key": KeyChange.INSTALL,
    "_serf_use-key": KeyChange.USE,
    "_serf_remove-key": KeyChange.REMOVE,
    "_serf_list-keys": KeyChange.LIST,
}
_SERF_STATUS: Final = {Status.ALIVE: 1, Status.SUSPECT: 1, Status.LEFT: 3, Status.DEAD: 4}
_MAX_RELAY_FACTOR: Final = 5

_BY_NAME: Final = 0
_BY_TAG: Final = 1
_LITERAL = re.compile(rb"(?:\\[^\w\s]|[^\\^$.|?*+()\[\]{}])*")


def check_amplification(messages: Collection[object]) -> None:
    """Raise ``ProtocolError`` if the messages of one packet would cause too many others."""
    relayed = sum(isinstance(message, Relay) for message in messages)
    queries = sum(isinstance(message, Query) for message in messages)
    if relayed > MAX_RELAY_MESSAGES or queries > MAX_QUERIES:
        raise ProtocolError(f"a gossip packet has {queries} queries and {relayed} relayed messages")


class SerfLayer:
    """The Serf state of one member."""

    def __init__(
        self,
        name: str,
        *,
        table: MemberTable,
        updates: UpdateHandler,
        intents: Intents,
        outbox: Outbox,
        rng: Rng,
    ) -> None:
        self._name = name
        self._table = table
        self._updates = updates
        self._intents = intents
        self._outbox = outbox
        self._rng = rng
        self._clock = LamportClock()
        self._event_clock = LamportClock()
        self._query_clock = LamportClock()
        self._events: RecentMessages[UserEvent] = RecentMessages()
        self._queries: RecentMessages[int] = RecentMessages()

    def broadcast_own_intent(self, *, leaves: bool) -> None:
        """Broadcast an intent: this node has joined, or is about to leave."""
        # A state has no time for a leave. Its receiver uses the member's last time plus one, so the
        # time of this intent must be later than that.
        self._clock.advance()
        intent = Intent(self._name, self._clock.advance(), leaves)
        self._intents.upsert(intent)
        self._broadcast_intent(intent)

    def send_event(self, name: str, payload: bytes) -> None:
        event = UserEvent(self._event_clock.advance(), name, payload)
        self._receive_event(event)

    def receive(self, message: SerfMessage, at: float) -> None:
        match message:
            case Intent():
                if self._receive_intent(message, at):
                    self._broadcast_intent(message)
            case UserEvent():
                self._receive_event(message)
            case Query():
                self._receive_query(message)
            case Relay(address, _, payload):
                self._send(address, User(payload))
            case QueryResponse():
                """Ignored, because this node sends no queries."""

    def state(self) -> bytes:
        """The Serf state for a push/pull (memberlist's ``LocalState``)."""
        names = [peer.name for peer in self._table.peers]
        left = tuple(peer.name for peer in self._table.peers if peer.status is Status.LEFT)
        return encode_state(
            SerfState(
                time=self._clock.time,
                status_times={name: self._intents.time_of(name) for name in names},
                left=left,
                event_time=self._event_clock.time,
                events=tuple(self._events),
                query_time=self._query_clock.time,
            )
        )

    def merge(self, state: SerfState, at: float, *, joined: bool) -> None:
        """Merge the Serf state of a push/pull (memberlist's ``MergeRemoteState``).

        If this node has not ``joined`` yet, it ignores all events and queries before that state,
        also when they arrive again later.
        """
        # The sender has not used its present time yet.
        self._clock.witness(state.time - 1)
        self._event_clock.witness(state.event_time - 1)
        self._query_clock.witness(state.query_time - 1)
        left = set(state.left)
        for name, time in state.status_times.items():
            # The state has no time for a leave. It was later than the last known one.
            leaves = name in left and not self._has_left(name)
            self._receive_intent(Intent(name, time + leaves, name in left), at)
        if not joined:
            self._events.ignore_before(state.event_time)
            self._queries.ignore_before(state.query_time)
        for event in state.events:
            self._receive_event(event)

    def answer_key_query(self, query: Query, answer: KeyAnswer) -> None:
        self._respond(query, NO_FLAGS, encode_key_answer(answer))

    def _receive_intent(self, intent: Intent, at: float) -> bool:
        """Handle an intent. Returns False if it is not to be broadcast."""
        self._clock.witness(intent.time)
        if intent.name == self._name:
            # Compare with this node's own intents only. A push/pull turns the time of a leave into
            # that of a join. If that join counted, the false leave would not be refuted.
            # A leave with the same time as the last own intent is refuted too. Its sender ignores a
            # join of that time, and would continue to show this node as leaving.
            is_newer = intent.time >= self._intents.time_of(self._name)
            if intent.leaves and is_newer and not self._updates.has_left:
                self.broadcast_own_intent(leaves=False)
            return False
        if not self._intents.upsert(intent):
            return False
        if intent.leaves:
            self._updates.mark_left(intent.name, at)
            if intent.prune:
                self._table.prune(intent.name)
        return True

    def _receive_event(self, event: UserEvent) -> None:
        self._event_clock.witness(event.time)
        size_bytes = len(event.name) + len(event.payload)
        seen = UserEvent(event.time, event.name, event.payload)
        if self._events.add(event.time, seen, size_bytes, self._event_clock.time):
            name = f"event {event.time} {event.name} {zlib.crc32(event.payload)}"
            self._outbox.broadcast_serf(name, encode_serf(event))
            self._outbox.emit(EventReceived(event.name, event.payload, event.time))

    def _receive_query(self, query: Query) -> None:
        self._query_clock.witness(query.time)
        if not self._queries.add(query.time, query.id, 0, self._query_clock.time):
            return
        if QueryFlag.NO_BROADCAST not in query.flags:
            self._outbox.broadcast_serf(f"query {query.time} {query.id}", encode_serf(query))
        if not matches_all(query.filters, self._name, self._updates.me.tags):
            return
        if QueryFlag.ACK in query.flags:
            self._respond(query, QueryFlag.ACK, b"")
        if query.name == _CONFLICT:
            self._answer_conflict_query(query)
        elif query.name in _KEY_QUERIES:
            self._handle_key_query(query, _KEY_QUERIES[query.name])

    def _answer_conflict_query(self, query: Query) -> None:
        name = query.payload.decode(errors="replace")
        peer = self._table.get(name)
        if peer is not None and name != self._name:
            member = encode_member(
                peer.last_alive, decode_tags(peer.last_alive.meta), _SERF_STATUS[peer.status]
            )
            self._respond(query, NO_FLAGS, member)

    def _handle_key_query(self, query: Query, change: KeyChange) -> None:
        try:
            key = b"" if change is KeyChange.LIST else decode_key_request(query.payload)
        except ProtocolError as error:
            self.answer_key_query(query, KeyAnswer(False, str(error)))
            return
        self._outbox.emit(KeyQueryReceived(query, change, key))

    def _respond(self, query: Query, flags: QueryFlag, payload: bytes) -> None:
        response = encode_serf(QueryResponse(query.time, query.id, self._name, flags, payload))
        self._send(query.reply_to, response)
        relayed = encode_serf(Relay(query.reply_to, query.source, response.payload))
        relays = min(query.relay_factor, _MAX_RELAY_FACTOR)
        if self._table.running_count <= relays:
            return
        for peer in choose(
            self._table.peers,
            relays,
            lambda peer: (
                peer.status is Status.ALIVE and peer.name not in (self._name, query.source)
            ),
            self._rng,
        ):
            self._send(peer.address, relayed)

    def _send(self, address: Address, message: User) -> None:
        if self._table.is_running_at(address):
            self._outbox.send_if_it_fits(address, message)

    def _has_left(self, name: str) -> bool:
        peer = self._table.get(name)
        return peer is not None and peer.status is Status.LEFT

    def _broadcast_intent(self, intent: Intent) -> None:
        self._outbox.broadcast_serf(f"intent {intent.name}", encode_serf(intent))


def matches_all(filters: Iterable[bytes], name: str, tags: Mapping[str, str]) -> bool:
    """Whether all filters match the member. One that cannot be decoded matches none."""
    try:
        return all(_matches_one(*decode_filter(each), name.encode(), tags) for each in filters)
    except ProtocolError:
        return False


def _matches_one(kind: int, content: object, name: bytes, tags: Mapping[str, str]) -> bool:
    if kind == _BY_NAME:
        return isinstance(content, list) and name in content
    if kind != _BY_TAG or not isinstance(content, dict):
        return False
    tag, expression = content.get(b"Tag"), content.get(b"Expr")
    if not isinstance(tag, bytes) or not isinstance(expression, bytes):
        return False
    return _matches(expression, tags.get(tag.decode(errors="replace"), "").encode())


def _matches(expression: bytes, value: bytes) -> bool:
    """Match plain text, with or without ``^`` and ``$``.

    Other regular expressions match nothing. They come from the network, and some would keep
    Python's engine busy for so long that this member counts as failed.
    """
    begins, ends = expression.startswith(b"^"), expression.endswith(b"$")
    literal = expression[begins : len(expression) - ends]
    if not _LITERAL.fullmatch(literal):
        return False
    text = re.sub(rb"\\(.)", rb"\1", literal)
    if begins and ends:
        return value == text
    if begins:
        return value.startswith(text)
    return value.endswith(text) if ends else text in value
