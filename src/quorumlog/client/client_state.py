"""Implements the calls of ``AsyncClient`` for client state: fencing tokens and checkpoints, which
each partition stores."""

import warnings
from collections.abc import Iterable, Mapping, Sequence
from functools import partial

from quorumlog._base.runtime.tasks import gather
from quorumlog._base.scalars import argument
from quorumlog.client.arguments import checked_offset, count_of
from quorumlog.client.routing.leader_calls import LeaderCalls
from quorumlog.client.routing.routes import TopicLayout
from quorumlog.client.transport import LOG_SERVICE
from quorumlog.errors import InvalidArgument
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.topic_id import ANY_TOPIC, TopicId, parse_topic_id


class Committer:
    """One consumer as the leaders know it. It warns once if another consumer commits the same
    checkpoint between two of its own commits."""

    def __init__(self) -> None:
        import uuid  # slow to import, and only consumers need it

        # Not from the client's generator: two clients may have the same seed.
        self.id = uuid.uuid4().int >> 64
        self.predecessors: dict[int, int] = {}
        """For each partition where a commit has succeeded: the consumer before this one, or 0."""
        self._has_warned = False

    def check(self, topic: str, partition: int, name: str, previous_id: int) -> None:
        """Check the response to a commit that began after an earlier one had succeeded."""
        if previous_id in (0, self.id):
            return
        if previous_id == self.predecessors[partition]:
            # Its last request may arrive after it has ended.
            self.predecessors[partition] = 0
        elif not self._has_warned:
            self._has_warned = True
            warnings.warn(
                f"another consumer commits checkpoint {name!r} of {topic}/{partition} at the same "
                "time, so both process the same records: to share the partitions, pass `group=` "
                "instead of `checkpoint=`; to read independently, use different names",
                RuntimeWarning,
                stacklevel=2,
            )


class ClientStateCalls:
    """Sends idempotent requests to the leaders of partitions."""

    def __init__(self, leader_calls: LeaderCalls, request_timeout_s: float) -> None:
        self._leader_calls = leader_calls
        self._request_timeout_s = request_timeout_s

    async def fence(self, topic: str, partition: int, token: int, topic_id: str | None) -> int:
        """Implement ``AsyncClient.fence``."""
        number = count_of(partition, "partition")
        request = pb.FenceRequest(topic=topic, partition=number, token=checked_token(token))
        response = await self._leader_calls.write(
            topic,
            partition,
            LOG_SERVICE + "Fence",
            request,
            pb.FenceResponse,
            self._request_timeout_s,
            topic_id=parse_topic_id(topic_id),
        )
        return response.token

    async def commit(
        self,
        topic: str,
        name: str,
        positions: Mapping[int, int],
        rewind: bool,
        topic_id: str | None,
        fencing_token: int | None,
    ) -> dict[int, int]:
        """Implement ``AsyncClient.commit_checkpoint``."""
        expected_id = self._leader_calls.expected_topic_id(topic, topic_id, any(positions.values()))
        return await self.commit_in(expected_id, topic, name, positions, rewind, fencing_token)

    async def commit_in(
        self,
        topic_id: TopicId,
        topic: str,
        name: str,
        positions: Mapping[int, int],
        rewind: bool,
        fencing_token: int | None,
        committer: Committer | None = None,
    ) -> dict[int, int]:
        """Like :meth:`commit`, for positions in the topic with ``topic_id``."""
        token = token_field(fencing_token)
        own_id = committer.id if committer else 0
        # A copy, because a concurrent first commit may end before this one.
        committed_before = set(committer.predecessors if committer else ())
        responses = await gather(
            *(
                self._set(topic_id, topic, partition, name, offset, rewind, token, own_id)
                for partition, offset in positions.items()
            )
        )
        by_partition = dict(zip(positions, responses, strict=True))
        if committer:
            for partition, response in by_partition.items():
                if partition in committed_before:
                    committer.check(topic, partition, name, response.previous_consumer_id)
                else:
                    committer.predecessors.setdefault(partition, response.previous_consumer_id)
        return {partition: response.offset for partition, response in by_partition.items()}

    async def _set(
        self,
        topic_id: TopicId,
        topic: str,
        partition: int,
        name: str,
        offset: int,
        rewind: bool,
        fencing_token: int,
        consumer_id: int,
    ) -> pb.SetCheckpointResponse:
        request = pb.SetCheckpointRequest(
            topic=topic,
            partition=count_of(partition, "partition"),
            name=name,
            offset=checked_offset(offset),
            rewind=rewind,
            fencing_token=fencing_token,
            consumer_id=consumer_id,
        )
        # The protocol has a call of its own for a commit with a token.
        method = "SetFencedCheckpoint" if fencing_token else "SetCheckpoint"
        return await self._leader_calls.write(
            topic,
            partition,
            LOG_SERVICE + method,
            request,
            pb.SetCheckpointResponse,
            self._request_timeout_s,
            topic_id=topic_id,
        )

    async def forget(self, topic: str, name: str) -> None:
        """Implement ``AsyncClient.forget_checkpoint``."""

        async def work(layout: TopicLayout) -> None:
            await gather(
                *(
                    self._leader_calls.write(
                        topic,
                        partition,
                        LOG_SERVICE + "ForgetCheckpoint",
                        pb.ForgetCheckpointRequest(topic=topic, partition=partition, name=name),
                        pb.ForgetCheckpointResponse,
                        self._request_timeout_s,
                        topic_id=layout.id,
                    )
                    for partition in range(layout.partitions)
                )
            )

        await self._leader_calls.in_one_topic(topic, ANY_TOPIC, self._request_timeout_s, work)

    async def checkpoint(
        self, topic_id: TopicId, topic: str, name: str, partitions: Iterable[int]
    ) -> dict[int, int]:
        """Return the offset of checkpoint ``name`` in each of ``partitions`` that has it."""
        found = await self._fetch_all(topic, partitions, topic_id)
        return {
            partition: state.checkpoints[name]
            for partition, state in found.items()
            if name in state.checkpoints
        }

    async def checkpoints(self, topic: str) -> dict[str, dict[int, int]]:
        """Implement ``AsyncClient.checkpoints``."""

        async def work(layout: TopicLayout) -> dict[str, dict[int, int]]:
            found: dict[str, dict[int, int]] = {}
            answers = await self._fetch_all(topic, range(layout.partitions), layout.id)
            for partition, state in answers.items():
                for name, offset in state.checkpoints.items():
                    found.setdefault(name, {})[partition] = offset
            return dict(sorted(found.items()))

        return await self._leader_calls.in_one_topic(
            topic, ANY_TOPIC, self._request_timeout_s, work
        )

    async def fencing_token(self, topic: str, partition: int) -> int:
        """Implement ``AsyncClient.fencing_token``."""
        return (await self._fetch(topic, count_of(partition, "partition"))).fencing_token

    async def _fetch_all(
        self, topic: str, partitions: Iterable[int], topic_id: TopicId
    ) -> dict[int, pb.Notes]:
        fetch = partial(self._fetch, topic, topic_id=topic_id)
        return await self._leader_calls.ask_leaders(topic, dict.fromkeys(partitions), fetch)

    async def _fetch(
        self,
        topic: str,
        partition: int,
        more_partitions: Sequence[int] = (),
        *,
        topic_id: TopicId = ANY_TOPIC,
    ) -> pb.Notes:
        return await self._leader_calls.call(
            topic,
            partition,
            LOG_SERVICE + "GetNotes",
            pb.NotesRequest(topic=topic, partition=partition, more_partitions=more_partitions),
            pb.Notes,
            self._request_timeout_s,
            topic_id=topic_id,
        )


def token_field(token: int | None) -> int:
    """Return an optional fencing token as requests carry it; raises InvalidArgument."""
    return 0 if token is None else checked_token(token)


def checked_token(token: int) -> int:
    """Return ``token`` if it can be a fencing token; raises InvalidArgument."""
    token = argument(token)
    if isinstance(token, bool) or not isinstance(token, int) or not 1 <= token < 1 << 63:
        raise InvalidArgument(f"a fencing token must be 1 to 2^63 - 1, not {token!r}")
    return token
