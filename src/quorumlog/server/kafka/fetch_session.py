"""What a connection remembers between its Fetch requests, so that quiet partitions cost little.

A consumer asks for the same partitions again and again, and most of them have nothing new. A
partition is *quiet* if the consumer is at its end, and nothing has happened to it since it was last
read. The others are *due*. ``requests/fetch.py`` reads only those.

Clients ask in one of two ways, which Kafka defines (KIP-227):

=============  ==========  ========================================  =============================
request        epoch       it names                                  its response names
=============  ==========  ========================================  =============================
*full*         -1 or 0     all partitions                            all partitions
*incremental*  1, 2, ...   those that are new, changed or forgotten  those with records, an error,
                                                                     or another range of offsets
=============  ==========  ========================================  =============================

With the epoch 0, a client asks for a *session*, whose id it needs for incremental requests. The
partitions of a client that wants none are remembered too. A connection has one session, which ends
with it. So a session never has two requests at a time (docs/design/kafka.md).

A request has a *row* of bytes for each partition that it names. A row that equals the previous one
of its partition is not decoded, and the result of a quiet partition is encoded only once.

From version 13 on, a request names topics by their ids. A session knows a topic as its client does,
so a deleted topic and a new one with the same name are different entries.
"""

import asyncio
import math
from collections.abc import Iterable
from operator import attrgetter
from typing import Final

from quorumlog.protocol.names import MAX_NAME_CHARACTERS
from quorumlog.server.broker.response_memory import (
    Hold,
    ResponseMemory,
)
from quorumlog.server.kafka.alarm import Alarm
from quorumlog.server.kafka.errors import Refusal
from quorumlog.server.kafka.read_ahead import ReadAhead
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.kafka.wire.messages.fetch import (
    FetchPartition,
    FetchRequest,
    FetchTopic,
    ForgottenTopic,
)
from quorumlog.server.partition.watchers import Watchers

MAX_PARTITIONS: Final = 10_000
MAX_PARTITIONS_OF_NODE: Final = 100_000
"""The partitions that one connection remembers, and all connections together. A consumer beyond
these limits gets no session, and each of its requests reads all its partitions."""

_NO_SESSION: Final = 0
_WANTS_NO_SESSION: Final = -1
_WANTS_SESSION: Final = 0
_LARGEST_NUMBER: Final = (1 << 31) - 1
"""After it, ids and epochs begin again at 1."""

_FIRST_WITH_IDS: Final = 13

TopicKey = str | bytes
"""The name of a topic, or its id of 16 bytes."""

_RANK: Final = attrgetter("rank")


def is_full(request: FetchRequest) -> bool:
    """Whether a request names all its partitions. The id of its session is then ignored."""
    return request.session_epoch in (_WANTS_NO_SESSION, _WANTS_SESSION)


def topic_key(topic: FetchTopic | ForgottenTopic, version: int) -> TopicKey:
    """Return what a request with this version calls ``topic``."""
    return topic.topic_id if version >= _FIRST_WITH_IDS else topic.topic


class FetchSessions:
    """What the sessions of one node share: the limits, and the ids."""

    def __init__(self) -> None:
        self.partitions = 0
        self._last_id = 0

    def new_id(self) -> int:
        self._last_id = self._last_id % _LARGEST_NUMBER + 1
        return self._last_id


class FollowedTopic:
    """One topic of a session, with at least one partition.

    Attributes:
        key: what the client calls it.
        by_number, by_row: its partitions, by their numbers and by their last rows.
        name, takes_zstd: what a read has found in the metadata.
        found_at: the applied index of that metadata, and the version of that request.
    """

    __slots__ = ("by_number", "by_row", "found_at", "key", "name", "takes_zstd")

    def __init__(self, key: TopicKey) -> None:
        self.key = key
        self.by_number: dict[int, Followed] = {}
        self.by_row: dict[bytes, Followed] = {}
        self.name = ""
        self.takes_zstd = False
        self.found_at = (-1, -1)


class Followed:
    """One partition of a session.

    Attributes:
        asked: what the client has last said about it, and ``row`` is the same in bytes.
        rank: a response that cannot have all records takes those of the lowest ranks.
        quiet_at: where it ends for this client. None: it may have changed since it was read.
        reported: the first offset, the stable offset and the high watermark that the client was
            last told.
        quiet_result: its part of a full response while it is quiet. Empty until that is needed.
    """

    __slots__ = (
        "_session",
        "_watchers",
        "asked",
        "quiet_at",
        "quiet_result",
        "rank",
        "reported",
        "row",
        "topic",
    )

    def __init__(
        self, session: "FetchSession", topic: FollowedTopic, asked: FetchPartition, row: bytes
    ) -> None:
        self._session = session
        self._watchers: Watchers | None = None
        self.topic = topic
        self.asked = asked
        self.row = row
        self.rank = 0
        self.quiet_at: int | None = None
        self.reported = (-1, -1, -1)
        self.quiet_result = b""

    def watch(self, watchers: Watchers, end: int) -> None:
        """Call this when the partition was read. Its next change makes it due."""
        if watchers is not self._watchers:
            self.unwatch()
            self._watchers = watchers
        watchers.add(self._changed)
        self.quiet_at = end

    def unwatch(self) -> None:
        self.quiet_at = None
        if self._watchers is not None:
            self._watchers.discard(self._changed)
            self._watchers = None

    def _changed(self) -> None:
        self._session.note_change(self)


class FetchSession:
    """The partitions that one connection reads.

    Each request calls :meth:`begin`, then :meth:`has_due`, :meth:`take_due` and :meth:`wait` in
    turns, and :meth:`end`.

    Attributes:
        topics: by what the client calls them.
        partitions: in the order of the last full request.
        caught_up_s: when the client last got records, if those were all that there were.
        hold: the memory of the present response. The connection releases it when that is sent.
    """

    def __init__(self, shared: FetchSessions, memory: ResponseMemory) -> None:
        self.topics: dict[TopicKey, FollowedTopic] = {}
        self.partitions: dict[Followed, None] = {}
        self.caught_up_s = -math.inf
        self.hold = Hold(memory, kind="kafka")
        self.read_ahead = ReadAhead(memory, self.hold.owner)
        self._shared = shared
        self._counted = 0
        """Its part of the partitions in ``_shared``."""
        self._id = _NO_SESSION
        self._epoch = 0
        """The epoch of the last request."""
        self._uses_ids = False
        self._last_rank = 0
        self._has_long_name = False
        self._due: dict[Followed, None] = {}
        """Between two requests, it has every partition that is not quiet."""
        self._conditions: object = None
        self._is_woken = False
        self._waiter: asyncio.Future[None] | None = None
        self._alarm = Alarm(self.wake)

    def begin(self, request: FetchRequest, version: int) -> None:
        """Take the partitions of a request. Raises Refusal, and then changes nothing."""
        if is_full(request):
            self._id = _NO_SESSION
            self._uses_ids = version >= _FIRST_WITH_IDS
            self._keep_only(dict.fromkeys(self._follow(request, version)))
        else:
            self._check_is_next(request, version)
            self._follow(request, version)
            for forgotten in request.forgotten_topics_data:
                topic = self.topics.get(topic_key(forgotten, version))
                for number in forgotten.partitions:
                    if topic is not None and number in topic.by_number:
                        self._drop(topic.by_number[number])
        self._epoch = request.session_epoch

    def _check_is_next(self, request: FetchRequest, version: int) -> None:
        if self._id == _NO_SESSION or request.session_id != self._id:
            raise Refusal(Code.FETCH_SESSION_ID_NOT_FOUND, "the connection has no such session")
        expected = self._epoch % _LARGEST_NUMBER + 1
        if request.session_epoch != expected:
            raise Refusal(
                Code.INVALID_FETCH_SESSION_EPOCH,
                f"the epoch must be {expected}, not {request.session_epoch}",
            )
        if self._uses_ids != (version >= _FIRST_WITH_IDS):
            message = "a session cannot change between names and ids of topics"
            raise Refusal(Code.FETCH_SESSION_TOPIC_ID_ERROR, message)

    def _follow(self, request: FetchRequest, version: int) -> list[Followed]:
        """Add or update the partitions that ``request`` names, and return them. Of two rows for one
        partition, the last one counts, as in Kafka."""
        named: list[Followed] = []
        for asked in request.topics:
            key = topic_key(asked, version)
            self._has_long_name |= len(key) > MAX_NAME_CHARACTERS
            if not asked.partitions:
                continue
            topic = self.topics.get(key)
            if topic is None:
                topic = self.topics[key] = FollowedTopic(key)
            known = topic.by_row.get
            named += [known(row) or self._update(topic, row, version) for row in asked.partitions]
        return named

    def _update(self, topic: FollowedTopic, row: bytes, version: int) -> Followed:
        """Take the row of a partition that is new or has changed."""
        asked = FetchPartition.decode(row, version)
        followed = topic.by_number.get(asked.partition)
        if followed is None:
            followed = topic.by_number[asked.partition] = Followed(self, topic, asked, row)
            self.partitions[followed] = None
            self.move_to_end(followed)
        else:
            del topic.by_row[followed.row]
            if asked.current_leader_epoch != followed.asked.current_leader_epoch:
                followed.quiet_at = None
            followed.asked, followed.row = asked, row
        topic.by_row[row] = followed
        if asked.fetch_offset != followed.quiet_at:
            self._due[followed] = None
        return followed

    def _keep_only(self, named: dict[Followed, None]) -> None:
        """Drop the partitions that a full request has not named, and take its order."""
        if len(named) < len(self.partitions):
            for followed in [each for each in self.partitions if each not in named]:
                self._drop(followed)
        self.partitions = named
        for rank, followed in enumerate(named):
            followed.rank = rank
        self._last_rank = len(named)

    def _drop(self, followed: Followed) -> None:
        followed.unwatch()
        self._due.pop(followed, None)
        topic = followed.topic
        del self.partitions[followed], topic.by_row[followed.row]
        del topic.by_number[followed.asked.partition]
        if not topic.by_number:
            del self.topics[topic.key]

    def make_due(self, partitions: Iterable[Followed]) -> None:
        """Let :meth:`take_due` return these partitions, unless they are quiet by then."""
        for followed in partitions:
            self._due[followed] = None

    def note_change(self, followed: Followed) -> None:
        """Let the next pass read a partition, and end the wait for that pass."""
        followed.quiet_at = None
        self._due[followed] = None
        if not self._is_woken:
            self.wake()

    def has_due(self, conditions: object) -> bool:
        """Return whether any partition has to be read.

        ``conditions`` is all that decides a result besides the partition itself, such as the
        permissions. If it has changed, no partition is quiet.
        """
        if conditions != self._conditions:
            self._conditions = conditions
            for followed in self.partitions:
                followed.quiet_at = None
                self._due[followed] = None
        self._due = {each: None for each in self._due if each.quiet_at != each.asked.fetch_offset}
        self._is_woken = False
        return bool(self._due)

    def take_due(self) -> list[Followed]:
        """Return the partitions that :meth:`has_due` has just found, by rank."""
        due, self._due = self._due, {}
        return sorted(due, key=_RANK)

    async def wait(self, timeout_s: float) -> None:
        """Wait until a partition has changed since :meth:`has_due`, or :meth:`wake` was called."""
        if self._is_woken:
            return
        loop = asyncio.get_running_loop()
        self._waiter = loop.create_future()
        self._alarm.set(loop.time() + timeout_s)
        await self._waiter
        self._alarm.clear()

    def wake(self) -> None:
        self._is_woken = True
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    def move_to_end(self, followed: Followed) -> None:
        """Let all other partitions go first. A client of a session cannot change their order."""
        followed.rank = self._last_rank = self._last_rank + 1

    def end(self) -> int:
        """Keep the partitions if there is room. Returns the session id for the response."""
        count = len(self.partitions)
        total = self._shared.partitions - self._counted + count
        has_room = count <= MAX_PARTITIONS and total <= MAX_PARTITIONS_OF_NODE
        if not count or not has_room or self._has_long_name:
            self.close()
            return _NO_SESSION
        self._shared.partitions, self._counted = total, count
        if self._epoch == _WANTS_SESSION:
            self._id = self._shared.new_id()
        return self._id

    def close(self) -> None:
        """Forget the partitions and the session. A full request can begin another one."""
        for followed in self.partitions:
            followed.unwatch()
        for topic in self.topics.values():
            # Otherwise these cycles would keep the partitions until a garbage collection.
            topic.by_number.clear()
            topic.by_row.clear()
        self.topics, self.partitions, self._due = {}, {}, {}
        self._shared.partitions -= self._counted
        self._counted = 0
        self._id = _NO_SESSION
        self._has_long_name = False
        self._alarm.close()
        self.read_ahead.close()
