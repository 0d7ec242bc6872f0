"""The options of a consumer, and the *mode* that they select.

The mode decides which partitions a consumer reads, where it begins in them, and where it commits.
``StandaloneMode`` reads all partitions that the options name, and commits to a checkpoint.
``GroupMode`` reads those that a group assigns to it, and commits to the group.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import TYPE_CHECKING, Final, Generic, Literal

from quorumlog._base.runtime import checks
from quorumlog.client.arguments import checked_auto_commit, start_message
from quorumlog.client.client_state import checked_token
from quorumlog.client.consuming.consumed import Finished
from quorumlog.client.consuming.reader import PartitionReader, ReaderServices
from quorumlog.client.consuming.record_pages import RecordCursor
from quorumlog.client.consuming.rotation import FILL_RECORDS
from quorumlog.client.consuming.stream_progress import Place
from quorumlog.client.consuming.topic_finder import MAX_TOPICS
from quorumlog.client.consuming.wakeup import Wakeup
from quorumlog.client.defaults import (
    DEFAULT_FETCH_BYTES,
    DEFAULT_PREFETCH_BYTES,
    DEFAULT_REJOIN_S,
    DEFAULT_RETRY_TIMEOUT_S,
    DEFAULT_TTL_S,
)
from quorumlog.client.groups.models import TopicPartition
from quorumlog.client.output_barrier import current_feed
from quorumlog.codec import Codec
from quorumlog.errors import Closed, InvalidArgument, QuorumlogError, TimedOut
from quorumlog.log.filtering.read_filter import ReadFilter
from quorumlog.types import MAX_MESSAGE_BYTES, Start, V

if TYPE_CHECKING:
    from quorumlog._shared.handlers.source import Source

Callback = Callable[[list[TopicPartition]], object]

_GROUP_DEFAULTS: Final = {
    "on_assigned": None,
    "on_revoked": None,
    "on_lost": None,
    "ttl_s": DEFAULT_TTL_S,
    "instance": None,
    "rejoin_s": DEFAULT_REJOIN_S,
}
"""The options that only a member of a group has."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ConsumerOptions(Generic[V]):
    """The arguments of ``AsyncClient.consumer``, which describes them. A combination in which one
    would have no effect raises InvalidArgument.

    Attributes:
        topics: the names and prefixes.
        topic: empty for a list of topics, or a prefix.
    """

    topics: Sequence[str]
    topic: str
    group: str | None = None
    checkpoint: str | None = None
    partitions: Sequence[int] | None = None
    start: Start | Mapping[int, Start] = "earliest"
    end: Start | Mapping[int, Start] | None = None
    read_filter: ReadFilter | None = None
    follow: bool = True
    codec: Codec[V] | None = None
    auto_commit_s: float | Literal["default"] | None = "default"
    fencing_token: int | None = None
    topic_id: str | None = None
    on_assigned: Callback | None = None
    on_revoked: Callback | None = None
    on_lost: Callback | None = None
    ttl_s: float = DEFAULT_TTL_S
    instance: str | None = None
    rejoin_s: float = DEFAULT_REJOIN_S
    max_bytes: int = DEFAULT_FETCH_BYTES
    prefetch_bytes: int = DEFAULT_PREFETCH_BYTES
    retry_timeout_s: float = DEFAULT_RETRY_TIMEOUT_S

    @property
    def is_bounded(self) -> bool:
        return not self.follow or self.end is not None

    @property
    def may_loop(self) -> bool:
        """Whether there is nothing to commit, or the program has chosen how a loop commits."""
        return self.auto_commit_s != "default" or (self.group is None and self.checkpoint is None)

    def __post_init__(self) -> None:
        if not 1 <= self.max_bytes <= MAX_MESSAGE_BYTES:
            raise InvalidArgument(
                f"max_bytes must be 1 to {MAX_MESSAGE_BYTES}, not {self.max_bytes}"
            )
        if self.prefetch_bytes < 1:
            raise InvalidArgument(f"prefetch_bytes must be at least 1, not {self.prefetch_bytes}")
        if not self.retry_timeout_s > 0:
            raise InvalidArgument(
                f"retry_timeout_s must be greater than 0, not {self.retry_timeout_s}"
            )
        if self.group is not None:
            self._check_with_group()
            return
        self._check_without_group()
        if not self.topic:
            self._check_several_topics()

    def _check_with_group(self) -> None:
        if self.read_filter is not None:
            raise InvalidArgument(
                "the members of a group share their committed offsets, so they read all "
                "records: omit since, before, key and contains, or use a checkpoint"
            )
        own = self.partitions, self.checkpoint, self.fencing_token, self.topic_id
        has_own = any(each is not None for each in own)
        if isinstance(self.start, Mapping) or has_own or self.end not in (None, "latest"):
            raise InvalidArgument(
                "a group assigns its partitions and stores its committed offsets: omit "
                "partitions, checkpoint, fencing_token and topic_id, pass one start, and no "
                "other end than 'latest'"
            )
        start_message(self.start)  # raises for an invalid start

    def _check_without_group(self) -> None:
        for name, default in _GROUP_DEFAULTS.items():
            if getattr(self, name) != default:
                raise InvalidArgument(
                    f"{name} applies only to a member of a group: pass `group` too, or omit it"
                )
        if checked_auto_commit(self.auto_commit_s) is not None and self.checkpoint is None:
            raise InvalidArgument(
                f"auto_commit_s={self.auto_commit_s!r} has nothing to commit to: pass `group` or "
                "`checkpoint` too"
            )
        if self.fencing_token is not None:
            checked_token(self.fencing_token)
            if self.checkpoint is None:
                raise InvalidArgument(
                    "a fencing token applies to commits, and this consumer has no checkpoint: pass "
                    "`checkpoint` too"
                )

    def _check_several_topics(self) -> None:
        if self.partitions is not None or self.topic_id is not None:
            raise InvalidArgument(
                "partitions and topic_id belong to one topic: omit them, or pass the name of that "
                "topic instead of a list or a prefix"
            )
        has_plain_start = isinstance(self.start, str | datetime)
        if not (has_plain_start and isinstance(self.end, str | datetime | None)):
            raise InvalidArgument(
                "start and end must be 'earliest', 'latest' or a datetime, because an offset "
                "belongs to one topic: use `seek` for offsets"
            )


def checked_topics(topic: object) -> tuple[list[str], str]:
    """Return ``topics`` and ``topic`` of the options for the first argument of a consumer."""
    if isinstance(topic, str | bytes) or not isinstance(topic, Iterable):
        name = checks.text("topic", topic)
        return [name], "" if name.endswith("*") else name
    names = list(dict.fromkeys(checks.text("a topic", each) for each in topic))
    if not 1 <= len(names) <= MAX_TOPICS:
        raise InvalidArgument(f"topics must have 1 to {MAX_TOPICS} names, not {len(names)}")
    return names, ""


class ConsumerMode(ABC, Generic[V]):
    """What a consumer does differently with and without a group. It runs in the event loop.

    Attributes:
        last_reader: the task or thread that has asked for records last.
    """

    def __init__(
        self, options: ConsumerOptions[V], services: ReaderServices, wakeup: Wakeup
    ) -> None:
        self.options = options
        self.services = services
        self.wakeup = wakeup
        self.cursor: RecordCursor[V] = wakeup.cursor
        self.last_reader: object = None
        self._may_loop = options.may_loop
        self._has_reported_stop = False
        self._abandoned_stream: object = None
        """The Arrow stream that was unfinished when a loop last asked for records."""

    @abstractmethod
    async def open(self) -> None: ...

    @abstractmethod
    async def close(self) -> None: ...

    @abstractmethod
    async def close_after(self, kind: type[BaseException]) -> None:
        """Close at the end of a ``with`` block that has raised. The program keeps its exception."""

    # -- partitions ----------------------------------------------------------------------------

    @property
    @abstractmethod
    def topic_id(self) -> str: ...

    @abstractmethod
    def reads(self, topic: str) -> bool:
        """Whether it reads ``topic``, or would if that existed."""

    @abstractmethod
    def places(self) -> list[Place]:
        """The partitions that it reads now. Any thread may call this."""

    @abstractmethod
    def partitions(self) -> tuple[int, ...]:
        """The same as sorted numbers, for a consumer of one topic."""

    @abstractmethod
    def paused(self) -> Sequence[Place]:
        """The partitions that the program has paused. Any thread may call this."""

    @abstractmethod
    def set_paused(self, topic: str | None, partition: int | None, is_paused: bool) -> None: ...

    @abstractmethod
    async def find_partitions(self) -> None:
        """Wait until the consumer knows with which partitions it begins."""

    @abstractmethod
    async def require_partitions(self) -> None:
        """As :meth:`find_partitions`, before a seek to the beginning of all of them. Raises
        InvalidArgument if that would do nothing."""

    # -- positions -----------------------------------------------------------------------------

    @abstractmethod
    def reader_at(self, topic: str, partition: int) -> PartitionReader[V]:
        """Raises InvalidArgument for a partition that it does not read."""

    @abstractmethod
    def move(self, topic: str, partition: int, offset: int) -> None:
        """As ``ReaderSet.move``."""

    @abstractmethod
    async def seek(self, topic: str, partition: int, start: Start) -> None: ...

    @abstractmethod
    async def end_offsets(self, topic: str) -> dict[int, int]: ...

    @abstractmethod
    async def commit(self, records: Finished | None, rewind: bool) -> dict[TopicPartition, int]: ...

    @abstractmethod
    def end_automatic_commits(self) -> None:
        """From now on, asking for more records does not mean that the earlier ones are finished."""

    # -- records -------------------------------------------------------------------------------

    @abstractmethod
    async def fill(self, timeout_s: float | None, max_records: int = FILL_RECORDS) -> bool | None:
        """Wait until the cursor has pages, with up to about ``max_records``. Returns False at the
        end and after a stop, and None at the timeout."""

    @property
    @abstractmethod
    def is_at_end(self) -> bool:
        """Whether the last :meth:`fill` has found the end, and no position has moved since."""

    @property
    def has_returned_all(self) -> bool:
        """Whether the program has got the last record. ``work`` and an Arrow stream read ahead, so
        they find the end earlier, and a program that stopped then would skip records."""
        wakeup = self.wakeup
        is_streaming = wakeup.streams.unfinished not in (None, self._abandoned_stream)
        return self.is_at_end and wakeup.work is None and not is_streaming

    @abstractmethod
    def work_source(self, dead_letter_topic: str | None, grace_s: float) -> "Source": ...

    def note_read(self, reader: object) -> None:
        """The task or thread ``reader`` asks for records. A loop begins with an empty cursor, so
        its first read comes here."""
        self._check_may_loop()
        self.last_reader = reader
        self._abandoned_stream = self.wakeup.streams.unfinished
        if (feed := current_feed.get()) is not None:
            feed.note_input()

    def _check_may_loop(self) -> None:
        if not self._may_loop:
            group = self.options.group
            what = "a checkpoint" if group is None else f"group {group!r}"
            raise InvalidArgument(
                f"this consumer of {what} cannot know when a loop has finished a record: call "
                "`consumer.work(handler)` instead, or create it with `auto_commit_s=None` and call "
                "`consumer.commit(record)` when a record is finished. That also commits the "
                "earlier records of its partition, so let an error end the loop"
            )

    def check_may_stream(self) -> None:
        self._check_may_loop()
        if not self.options.is_bounded:
            raise InvalidArgument(
                "an Arrow stream needs an end, and this consumer waits for new records: create it "
                "with follow=False, or with `end`"
            )

    def report_end(self) -> QuorumlogError:
        """Return the error of ``next_batch`` at the end. A polling loop expects TimedOut after a
        stop. It comes only once, or a loop that just retries would never end."""
        if not self.cursor.is_stopped:
            return Closed(
                "this consumer has reached its end: iterate over `batches()`, which ends there"
            )
        if self._has_reported_stop:
            return Closed("this consumer was stopped: let the loop check `consumer.is_stopped`")
        self._has_reported_stop = True
        return TimedOut("this consumer was stopped")
