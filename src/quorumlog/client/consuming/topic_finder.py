"""Finds the topics of a subscription by prefix, such as ``orders.*``.

Consumers of several topics and members of consumer groups use it. A *search* lists the topics of
the cluster, and checks each new one. Tables, dead letters and snapshots never match. A topic that
only a prefix selects is *dropped* without an error when it is deleted or may not be read.

A consumer calls :meth:`TopicFinder.find` at its start, and then runs :meth:`TopicFinder.watch` as a
task. It passes the errors of its reads to :meth:`TopicFinder.drops`. Dead letters and snapshots are
the topics in which queues and event stores keep these. A *layout* is the id of a topic and its
number of partitions.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.tasks import gather
from quorumlog.client.arguments import start_message
from quorumlog.client.models import TopicInfo
from quorumlog.client.routing.leader_calls import LeaderCalls
from quorumlog.client.routing.retry import can_retry
from quorumlog.client.routing.routes import TopicLayout
from quorumlog.client.transport import LOG_SERVICE
from quorumlog.errors import (
    ClusterRestored,
    InvalidArgument,
    PermissionDenied,
    QuorumlogError,
    TopicRecreated,
    UnknownTopic,
)
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.names import DEAD_LETTERS, SNAPSHOTS, check_topic_name
from quorumlog.protocol.topic_id import is_newer, text_of

_log = get_logger(__name__)

MAX_TOPICS: Final = 1000
SEARCH_S: Final = 5.0
"""The interval between two searches."""

_DENIED_S: Final = 60.0
"""A denied topic is tried again after this time. Each attempt is a line in the audit log."""
_PROBE_S: Final = 2.0
_PARALLEL_CALLS: Final = 32


class TopicFinder:
    """The subscription of one consumer, with the topics that its prefixes have found so far.

    Attributes:
        names: the topics that are named in full. Their errors reach the program.
        prefixes: the prefixes, without the ``*``.
    """

    def __init__(
        self,
        topics: Sequence[str],
        list_topics: Callable[[], Awaitable[Sequence[TopicInfo]]],
        calls: LeaderCalls,
        timeout_s: float,
    ) -> None:
        self.names = dict.fromkeys(each for each in topics if not each.endswith("*"))
        self.prefixes = tuple(each[:-1] for each in topics if each.endswith("*"))
        for prefix in self.prefixes:
            if prefix:
                check_topic_name(prefix)
        self._list_topics = list_topics
        self._calls = calls
        self._timeout_s = timeout_s
        self._found: dict[str, TopicLayout] = {}
        self._denied_until_s: dict[str, float] = {}

    def matches(self, topic: str) -> bool:
        """Whether only a prefix selects this topic."""
        return topic.startswith(self.prefixes) and topic not in self.names

    def is_denied(self, topic: str) -> bool:
        return topic in self._denied_until_s

    async def find(self) -> dict[str, TopicLayout]:
        """The topics that match, and that the client may read."""
        if not self.prefixes:
            return {}
        listed = {
            each.name: each.id
            for each in await self._list_topics()
            if self.matches(each.name)
            and not (each.config.table or each.name.endswith((DEAD_LETTERS, SNAPSHOTS)))
        }
        if (count := len(listed) + len(self.names)) > MAX_TOPICS:
            raise InvalidArgument(
                f"a consumer must have at most {MAX_TOPICS} topics, not {count}: use a longer "
                "prefix"
            )
        now_s = asyncio.get_running_loop().time()
        self._denied_until_s = {
            name: until_s for name, until_s in self._denied_until_s.items() if until_s > now_s
        }
        known = {name: text_of(layout.id) for name, layout in self._found.items()}
        # The list may come from a node that is behind, so each difference is checked.
        changed = [
            name
            for name in listed | known
            if listed.get(name) != known.get(name) and not self.is_denied(name)
        ]
        for first in range(0, len(changed), _PARALLEL_CALLS):
            await gather(*map(self.check, changed[first : first + _PARALLEL_CALLS]))
        return dict(sorted(self._found.items()))

    async def watch(
        self,
        on_found: Callable[[dict[str, TopicLayout]], Awaitable[None]],
        on_error: Callable[[QuorumlogError], None],
    ) -> None:
        """Search again and again, until an error is final, which ``on_error`` gets. After each
        search, ``on_found`` gets all matching topics, not only the new ones."""
        while True:
            await asyncio.sleep(SEARCH_S)
            try:
                await on_found(await self.find())
            except QuorumlogError as error:
                if not can_retry(error):
                    return on_error(error)

    async def check(self, topic: str) -> bool:
        """Ask the cluster whether a matching topic exists, and whether the client may read it."""
        try:
            layout = await self._calls.identify(topic, self._timeout_s)
            await self._probe(topic)
        except QuorumlogError as error:
            if not self.drops(topic, error):
                raise
            return False
        # The id of another cluster does not replace the known one: the readers report a restore.
        if topic not in self._found or is_newer(layout.id, self._found[topic].id):
            self._found[topic] = layout
        return True

    async def _probe(self, topic: str) -> None:
        """Try a read, because the list also has topics that the client may only describe
        or write."""
        request = pb.FetchRequest(topic=topic, start=start_message("latest"), max_bytes=1)
        try:
            await self._calls.call(
                topic, 0, LOG_SERVICE + "Fetch", request, pb.FetchResponse, _PROBE_S
            )
        except QuorumlogError as error:
            if not can_retry(error):  # otherwise the readers find out
                raise

    def drops(self, topic: str, error: QuorumlogError) -> bool:
        """Whether this error of a read only ends the subscription to ``topic``. If so, the
        topic is dropped here, and a later search can find it again. Otherwise the caller has to
        handle the error."""
        is_gone = isinstance(error, UnknownTopic | TopicRecreated | PermissionDenied)
        is_about_cluster = isinstance(error, ClusterRestored) or error._is_lost_login
        if not is_gone or is_about_cluster or not self.matches(topic):
            return False
        if isinstance(error, PermissionDenied):
            self._denied_until_s[topic] = asyncio.get_running_loop().time() + _DENIED_S
        if self._found.pop(topic, None) is not None:
            _log.warning("topic_unsubscribed", topic=topic, reason=error.reason)
        return True
