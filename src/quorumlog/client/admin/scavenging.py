"""Lets the leaders of a topic scavenge it now, and waits until the deleted records are gone.

``AsyncClient.scavenge_topic`` and ``quorumlog topic scavenge`` run this. One call commits a command
in each partition. Further calls only ask for the progress, so any later leader answers them.
"""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from quorumlog._base.runtime import checks
from quorumlog._base.runtime.tasks import for_each
from quorumlog.client.routing.retry import can_retry
from quorumlog.client.transport import ADMIN_SERVICE
from quorumlog.errors import (
    InvalidArgument,
    PermissionDenied,
    QuorumlogError,
    TimedOut,
    Unavailable,
    UnknownTopic,
)
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.names import SNAPSHOTS
from quorumlog.protocol.topic_config import SCAVENGE
from quorumlog.protocol.topic_id import TopicId

if TYPE_CHECKING:
    from quorumlog.client.parts import ClientParts

_PARALLEL_CALLS: Final = 16
_FIRST_PAUSE_S: Final = 0.02
_LONGEST_PAUSE_S: Final = 0.5
_ANSWERS_S: Final = 2.0
"""A leader waits this long for the other replicas."""


@dataclass(slots=True)
class PartitionScavenge:
    """The progress of one partition. ``GetScavengeProgressResponse`` has the other attributes.

    Attributes:
        before_offset: what was deleted before it is removed. None: that has not begun.
        is_finished: there is nothing more to wait for.
        errors: why deleted records may remain after that.
    """

    topic: str
    partition: int
    before_offset: int | None = None
    is_finished: bool = False
    cleaning: list[str] = field(default_factory=list)
    missing: list[str] = field(default_factory=list)
    in_bucket: bool = False
    errors: list[str] = field(default_factory=list)


@dataclass(slots=True)
class ScavengeReport:
    """It changes while the topic is scavenged. ``is_complete``: the deleted records are gone."""

    topic: str
    is_complete: bool = False
    partitions: list[PartitionScavenge] = field(default_factory=list)

    @property
    def errors(self) -> list[str]:
        return [
            f"{each.topic}/{each.partition}: {error}"
            for each in self.partitions
            for error in each.errors
        ]

    @property
    def awaited(self) -> str:
        """What the unfinished partitions wait for, as a text."""
        unfinished = [each for each in self.partitions if not each.is_finished]
        places = sorted({node for each in unfinished for node in each.cleaning})
        missing = {node for each in unfinished for node in each.missing}
        places += [f"{node} (no response)" for node in sorted(missing)]
        if any(each.in_bucket for each in unfinished):
            places.append("object storage")
        return ", ".join(places) or "the leaders"


async def scavenge(client: "ClientParts", name: str, timeout_s: float | None) -> None:
    """See ``AsyncClient.scavenge_topic``."""
    running = TopicScavenge(client, name)
    try:
        async with asyncio.timeout(checks.time_limit(timeout_s)) as limit:
            report = await running.run()
    except TimeoutError:
        if not limit.expired():
            raise
        raise TimedOut(
            f"topic {name!r} was not scavenged within {timeout_s} s: it waits for "
            f"{running.report.awaited}. `quorumlog cluster status` shows whether something is wrong"
        ) from None
    if not report.is_complete:
        raise Unavailable(
            f"topic {name!r} may still have deleted records. " + "; ".join(report.errors[:3])
        )


class TopicScavenge:
    """One run for the topic ``name``, and for the snapshots of its aggregates."""

    def __init__(self, client: "ClientParts", name: str) -> None:
        self.report = ScavengeReport(name)
        self._client = client
        self._timeout_s = client._request_timeout_s
        self._topic_ids: dict[str, TopicId] = {}
        self._missing_since_s: dict[tuple[str, int], float] = {}

    async def run(self) -> ScavengeReport:
        """A partition that is unavailable gets an error in the report, and the others continue.

        Raises:
            UnknownTopic, InvalidArgument, PermissionDenied
        """
        report = self.report
        topic = await self._add_partitions(report.topic)
        if topic.config.cleanup == SCAVENGE:
            # A caller may have rights for the store only, and the name may be too long.
            with suppress(UnknownTopic, PermissionDenied, InvalidArgument):
                await self._add_partitions(report.topic + SNAPSHOTS)
        pause_s = 0.0
        while unfinished := [each for each in report.partitions if not each.is_finished]:
            await asyncio.sleep(pause_s)
            await for_each(unfinished, self._step, _PARALLEL_CALLS)
            pause_s = min(max(2 * pause_s, _FIRST_PAUSE_S), _LONGEST_PAUSE_S)
        report.is_complete = not report.errors
        return report

    async def _add_partitions(self, name: str) -> pb.Topic:
        topic = await self._client._describe_topic(name, brief=True)
        self._topic_ids[name] = TopicId(topic.id)
        self.report.partitions += (PartitionScavenge(name, it.partition) for it in topic.partitions)
        return topic

    async def _step(self, state: PartitionScavenge) -> None:
        try:
            if state.before_offset is None:
                state.before_offset = await self._begin(state)
            await self._follow(state, state.before_offset)
        except QuorumlogError as error:
            is_refused = isinstance(error, PermissionDenied | InvalidArgument)
            if not can_retry(error) and not (is_refused and state.topic != self.report.topic):
                raise
            state.errors.append(str(error))
            state.is_finished = True

    async def _begin(self, state: PartitionScavenge) -> int:
        response = await self._client._leader_calls.call(
            state.topic,
            state.partition,
            ADMIN_SERVICE + "Scavenge",
            pb.ScavengeRequest(topic=state.topic, partition=state.partition),
            pb.ScavengeResponse,
            self._timeout_s,
            topic_id=self._topic_ids[state.topic],
        )
        if response.ends_in_truncation:
            state.errors.append(
                "scavenging cannot reach a truncation until a record follows it: append an event "
                "to any stream, and scavenge again"
            )
        return response.before_offset

    async def _follow(self, state: PartitionScavenge, offset: int) -> None:
        """Ask the leader once. A missing replica is awaited for the request timeout."""
        topic, partition = place = state.topic, state.partition
        progress = await self._client._leader_calls.call(
            topic,
            partition,
            ADMIN_SERVICE + "GetScavengeProgress",
            pb.GetScavengeProgressRequest(topic=topic, partition=partition, before_offset=offset),
            pb.GetScavengeProgressResponse,
            self._timeout_s,
            held_s=_ANSWERS_S,
            topic_id=self._topic_ids[topic],
        )
        state.cleaning, state.missing = list(progress.cleaning), list(progress.missing)
        state.in_bucket = progress.in_bucket
        now_s = asyncio.get_running_loop().time()
        if not state.missing:
            self._missing_since_s.pop(place, None)
        elif now_s < self._missing_since_s.setdefault(place, now_s) + self._timeout_s:
            return
        if state.cleaning or state.in_bucket:
            return
        state.is_finished = True
        state.errors += (
            f"the replica on {node} does not respond. Start or replace that node: until then, the "
            "deleted records stay on its disk and in object storage, if the topic uses that"
            for node in state.missing
        )
        state.errors += (
            f"the folder {folder} of an earlier cluster is still in the bucket: remove it"
            for folder in progress.former_folders
        )
