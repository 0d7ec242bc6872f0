"""Checks the leader epoch that the attempt of a write names."""

from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

from quorumlog.broker.port import BrokerPort
from quorumlog.broker.topic_id import TopicId
from quorumlog.errors import NotLeader
from quorumlog.leader_epochs import RELEASE, Admission

R = TypeVar("R")


async def in_its_epoch(
    broker: BrokerPort,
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
    is_stale = attempt.epoch != epochs.current(term)
    if attempt.ends_epoch and not is_stale:
        epochs.end()
    number, since = epochs.current(term), attempt.since if attempt.HasField("since") else None
    is_enforced = broker.known_metadata.every_node_runs(RELEASE)
    try:
        response = response_type() if is_stale else await write(Admission(epochs, number, since))
    except NotLeader:
        if epochs.current(term) == number:
            raise
        # Another caller has ended the epoch meanwhile. This one need not look for a leader.
        response, is_stale, number = response_type(), True, epochs.current(term)
    epoch = response.epoch  # type: ignore[attr-defined]  # both services have the field
    epoch.number, epoch.end, epoch.is_enforced, epoch.is_stale = number, end, is_enforced, is_stale
    return response
