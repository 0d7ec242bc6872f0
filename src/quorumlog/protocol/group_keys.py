"""The keys in the table of a consumer group or queue. Numbers are decimal, other values are JSON.

==================================  =============================================================
key                                 value
==================================  =============================================================
``member/`` token                   :class:`Member`. It ends with the member's lease
``generation``                      each member puts it when it joins. Empty, or the revision after
                                    which finished ranges count (``client/groups/older_members.py``)
``position/`` source                the next offset. In a queue: the first one without a state
``prefix/`` prefix                  the number of the newest topic at the first subscription
``changed/`` token                  empty, for a moment. The member has changed its topics
``starting/`` source                empty. A member is storing the first positions in the topic
*consumer groups*
``seat/`` seat ``/owns/`` source    :class:`Owner`. Its revision is the epoch of the assignment
``seat/`` seat ``/gives/`` source   empty. The owner has to release the partition
``seat/`` seat ``/redrive``         empty, for a moment. ``redriven/`` or ``skip/`` has changed
``letter-topic/`` source            :class:`~quorumlog.protocol.group_letters.LetterTopic`
``letters/`` topic ``/`` source     :class:`~quorumlog.protocol.group_letters.Tally`
``redriven/`` source ``/`` order    :class:`~quorumlog.protocol.group_letters.Redrive`
``letter-round/`` writer            :class:`~quorumlog.protocol.group_letters.OpenRound`
``letter-marks/`` source            :class:`~quorumlog.protocol.group_letters.Marks`
``stuck/`` token                    what holds it up: :mod:`quorumlog.protocol.stuck_records`
``skip/`` source                    the offsets that an operator wants skipped
``checks-ranges``                   empty. A :class:`CheckingMember` has joined
``finished/`` source                above the position: :mod:`quorumlog.protocol.finished_ranges`
``unused``                          the table's time since which the group has not been used
``moved-in``                        how far the move from the shared table has come
``id``                              only in the shared table: :class:`SharedId`
*Kafka consumer groups* (:mod:`quorumlog.server.kafka.groups`)
``member/kafka/`` member id         :class:`Member`, for operators. It ends with the group's lease
                                    In a group that the node assigns: :class:`KafkaSeat`
``kafka/members``                   their subscriptions and assignments. It ends with that lease.
                                    In a group that the node assigns: ``SEATED_MARK``
``kafka/seated``                    empty. The node has assigned the group's last members
``kafka/epoch``                     the last epoch or token of such a member
``kafka/setting/`` name             milliseconds: :mod:`quorumlog.server.kafka.groups.timing`
``kafka/since``                     :class:`KafkaSince`. It ends with the group's lease
``kafka/generation``                the generation, which the commit of a member compares
``kafka/type``                      the protocol type, as text
``kafka/commit/`` source            :class:`~quorumlog.protocol.commit_notes.CommitNote`
``kafka/pending/`` …                offsets of open transactions (``transactions/``)
*queues*
``settings/`` topic                 :class:`QueueSettings`
``pending/`` source ``/`` chunk     the states of records: :mod:`quorumlog.protocol.pending_jobs`
``receipt/`` token                  the sequence number of the member's last delivery
``dead/`` source ``/`` offset       :class:`Death`. The record is not in the dead-letter topic yet
``redrive/`` source                 the queue reads its dead letters up to this offset
``blocked/`` source                 empty. The queue is at a limit, and later records have to wait
``failed/`` source                  :class:`~quorumlog.protocol.queue_notes.Failure`
``lost/`` source                    the number of jobs that were deleted before they were finished
``picked/`` source                  single dead letters: :mod:`quorumlog.protocol.queue_notes`
``ahead/`` source ``/`` offset      the first state of an unfinished job that was redriven alone
``reset``                           empty. A change makes the leader read all keys again
==================================  =============================================================

A *source* is ``topic/number/partition``. The number is the Raft group of the topic's partition 0,
so nothing applies to a topic that was created again. Keys and values that do not have this form are
ignored.

In the shared table (:mod:`quorumlog.server.groups.stores`), each key of a group begins with a hash
of its id, and a slash.
"""

import json
import re
from typing import Any, Final, NamedTuple, TypeVar, get_args

MEMBER: Final = "member/"
GENERATION: Final = "generation"
POSITION: Final = "position/"
CHANGED: Final = "changed/"
PREFIX: Final = "prefix/"
STARTING: Final = "starting/"
SEAT: Final = "seat/"
OWNS: Final = "owns"
GIVES: Final = "gives"
LETTER_TOPIC: Final = "letter-topic/"
LETTERS: Final = "letters/"
REDRIVEN: Final = "redriven/"
LETTER_ROUND: Final = "letter-round/"
LETTER_MARKS: Final = "letter-marks/"
FINISHED: Final = "finished/"
STUCK: Final = "stuck/"
SKIP: Final = "skip/"
CHECKS_RANGES: Final = "checks-ranges"
UNUSED: Final = "unused"
MOVED_IN: Final = "moved-in"
SHARED_ID: Final = "id"
KAFKA_MEMBER: Final = "member/kafka/"
KAFKA_MEMBERS: Final = "kafka/members"
KAFKA_SEATED: Final = "kafka/seated"
KAFKA_EPOCH: Final = "kafka/epoch"
KAFKA_SETTING: Final = "kafka/setting/"
KAFKA_SINCE: Final = "kafka/since"
KAFKA_GENERATION: Final = "kafka/generation"
KAFKA_TYPE: Final = "kafka/type"
KAFKA_COMMIT: Final = "kafka/commit/"
KAFKA_PENDING: Final = "kafka/pending/"
SETTINGS: Final = "settings/"
PENDING: Final = "pending/"
RECEIPT: Final = "receipt/"
DEAD: Final = "dead/"
REDRIVE: Final = "redrive/"
BLOCKED: Final = "blocked/"
FAILED: Final = "failed/"
LOST: Final = "lost/"
PICKED: Final = "picked/"
AHEAD: Final = "ahead/"
RESET: Final = "reset"

_OF_TOPICS: Final = (
    *(POSITION, FINISHED, KAFKA_COMMIT, KAFKA_PENDING),
    *(SETTINGS, PENDING, DEAD, REDRIVE, BLOCKED, FAILED, LOST, PICKED, AHEAD),
    *(LETTERS, REDRIVEN, LETTER_MARKS, SKIP),
)
"""The keys with a group's progress in the topic whose name follows."""

# The keys of the shared table that belong to no group.
METADATA_INDEX: Final = "metadata-index"
MOVED_OUT: Final = "moved-out"

SEATED_MARK: Final = b'{"seated":true}'
"""Release 0.7 takes it for classic members that it cannot read, which then have to join again."""

MAX_REASON_BYTES: Final = 500
"""The limit for the reason in a :class:`Death`."""

_SOURCE: Final = re.compile(r"([^/]*)/(0|[1-9][0-9]{0,9})/(0|[1-9][0-9]{0,9})")


class Source(NamedTuple):
    """A partition of one topic."""

    topic: str
    number: int
    partition: int

    def __str__(self) -> str:
        return f"{self.topic}/{self.number}/{self.partition}"

    @staticmethod
    def parse(text: str) -> "Source | None":
        # Each source has one key, and its numbers fit into requests.
        found = _SOURCE.fullmatch(text)
        if found is None:
            return None
        number, partition = int(found[2]), int(found[3])
        return Source(found[1], number, partition) if number | partition < 1 << 32 else None


class Member(NamedTuple):
    """One member of a consumer group or queue.

    Attributes:
        seat: what partitions are assigned to: the name of a static member, or the token.
        rejoin_ms: how long the partitions wait for the next member of the seat.
    """

    seat: str
    topics: list[str]
    client: str
    rejoin_ms: int


class CheckingMember(NamedTuple):
    """A :class:`Member` that ends finished ranges before it delivers a record that they cover."""

    seat: str
    topics: list[str]
    client: str
    rejoin_ms: int
    checks_ranges: bool


class KafkaSeat(NamedTuple):
    """A :class:`Member` of Kafka's protocol to which the node assigns partitions.

    Attributes:
        token: in place of the id of a lease.
        assignor: the way of assigning that it prefers, or empty.
    """

    seat: str
    topics: list[str]
    client: str
    rejoin_ms: int
    token: int
    assignor: str


class KafkaSince(NamedTuple):
    """The wall time at which members of Kafka's protocol with seats got each of these topics."""

    topics: list[str]
    times_ms: list[int]


class Owner(NamedTuple):
    """The member that has a partition. ``token`` is 0 while the partition waits for the next member
    of its seat."""

    token: int
    rejoin_ms: int


class QueueSettings(NamedTuple):
    """How a queue delivers the records of one topic."""

    max_attempts: int = 5
    ordered: bool = False


class Death(NamedTuple):
    """A record that a queue has given up, on its way to the dead-letter topic. ``topic`` is that of
    the queue, also if the record was read from its dead letters."""

    topic: str
    attempts: int
    reason: str


class SharedId(NamedTuple):
    """A group in the shared table: its id, and the principal for whose quota it counts."""

    group: str
    owner: str


T = TypeVar("T", bound=NamedTuple)


def encode(value: NamedTuple) -> bytes:
    return json.dumps(value._asdict(), ensure_ascii=False, separators=(",", ":")).encode()


def decode(kind: type[T], data: bytes | None) -> T | None:
    """None: ``data`` is not such a value. Fields of later releases are ignored."""
    try:
        tree = json.loads(data or b"")
        values = [tree[name] for name in kind._fields]
    except (ValueError, KeyError, TypeError, RecursionError):
        return None
    return kind._make(values) if all(map(_fits, values, kind.__annotations__.values())) else None


def times_in(data: bytes | None) -> dict[str, int]:
    """The times in a :class:`KafkaSince`, by topic."""
    since = decode(KafkaSince, data)
    return {} if since is None else dict(zip(since.topics, since.times_ms, strict=False))


def _fits(value: Any, kind: Any) -> bool:
    if kind in (list[str], list[int]):
        [element] = get_args(kind)
        return isinstance(value, list) and all(_fits(each, element) for each in value)
    if kind is str:
        return isinstance(value, str) and value == value.encode(errors="replace").decode()
    return type(value) is kind and 0 <= value < 1 << 63


def _is_number(text: str) -> bool:
    return text.isascii() and text.isdigit() and len(text) < 20 and int(text) < 1 << 63


def number_of(value: bytes | str | None) -> int | None:
    text = value.decode("latin-1") if isinstance(value, bytes) else value
    return int(text) if text and _is_number(text) else None


def topic_in(key: str) -> str | None:
    """The topic in which ``key`` holds the group's progress, if it does."""
    for prefix in _OF_TOPICS:
        if key.startswith(prefix):
            return key.removeprefix(prefix).partition("/")[0]
    return None


def seat_key(seat: str, what: str, source: Source) -> str:
    """``what`` is ``OWNS`` or ``GIVES``."""
    return f"{SEAT}{seat}/{what}/{source}"


def parse_seat_key(key: str) -> tuple[str, str, Source] | None:
    parts = key.removeprefix(SEAT).split("/", 2)
    source = Source.parse(parts[2]) if len(parts) == 3 and parts[1] in (OWNS, GIVES) else None
    return None if source is None else (parts[0], parts[1], source)


def parse_numbered(key: str, prefix: str) -> tuple[Source, int] | None:
    """The source and the last number of a key of ``PENDING`` or ``DEAD``."""
    head, _, tail = key.removeprefix(prefix).rpartition("/")
    source, number = Source.parse(head), number_of(tail)
    return None if source is None or number is None else (source, number)
