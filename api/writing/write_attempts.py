"""Checks the leader epoch that the attempt of a write names."""

from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

from quorumlog.broker.broker import Broker
from quorumlog.errors import NotLeader
from quorumlog.protocol.leader_epochs import RELEASE, Admission
from quorumlog.protocol.topic_id import TopicId

R = TypeVar("R")


async def in_its_epoch(
    broker: Broker,
    topic: str,
    partition: int,
    request: Any,
    response_type: Callable[[], R],
    write: Callable[[Admission | None], Awaitable[R]],
) -> R:
    """Return the response of ``write``, or an empty one if the epoch of ``request`` is stale.

    The request has the fields ``topic_id`` and ``attempt``, and the response has ``epoch``.
    """
    if not request.HasField("attempt"):
        return await write(None)
    attempt = request.attempt
    epochs, term, end = broker.leader_epochs(topic, partition, TopicId(request.topic_id))
    number = epochs.current(term, attempt.caller)
    is_stale = attempt.epoch != number
    if attempt.ends_epoch and not is_stale:
        epochs.end(attempt.caller)
        number += 1
    since = attempt.since if attempt.HasField("since") else None
    admission = Admission(epochs, term, epochs.ends, since)
    is_enforced = broker.known_metadata.every_node_runs(RELEASE)
    try:
        response = response_type() if is_stale else await write(admission)
    except NotLeader:
        if epochs.ends == admission.ends:
            raise
        # An epoch has ended while the write was waiting. The caller need not look for a leader.
        response, is_stale, number = response_type(), True, epochs.current(term, attempt.caller)
    epoch = response.epoch  # type: ignore[attr-defined]  # both services have the field
    epoch.number, epoch.end, epoch.is_enforced, epoch.is_stale = number, end, is_enforced, is_stale
    return response
