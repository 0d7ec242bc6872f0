"""Checks the leader epoch that the attempt of a write names.

A client that gets no response sends its write again, and the first attempt may still be on its way.
So each attempt names a leader epoch, a Raft term or a part of one, and is carried out only in
that epoch. A later attempt can end the epoch, after which the earlier attempts cannot take effect
any more. Keyed appends and the writes of tables pass through here. ``protocol/leader_epochs.py``
has the epochs, and ``protocol/doubt.py`` the client's side.
"""

from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

from quorumlog.errors import NotLeader
from quorumlog.protocol.leader_epochs import Admission
from quorumlog.server.partition.leader import LedPartition

R = TypeVar("R")


async def in_its_epoch(
    led: LedPartition,
    request: Any,
    response_type: Callable[[], R],
    write: Callable[[Admission | None], Awaitable[R]],
) -> R:
    """Return the response of ``write``, or an empty one if the epoch of ``request`` is stale.

    The request has the field ``attempt``, and the response has ``epoch``. Each
    client has epochs of its own, and ``attempt.caller`` is the random number that identifies it.
    A stale attempt has no effect: the client learns the present epoch from the response, and sends
    the write again.

    ``write`` gets an ``Admission``, which it checks just before it appends. That check raises
    NotLeader if any client has ended an epoch of this partition since the request arrived.
    """
    if not request.HasField("attempt"):
        return await write(None)  # the caller does not use epochs
    attempt = request.attempt
    epochs, term, end = led.machine.epochs, led.replica.core.term, led.replica.high_watermark.value
    number = epochs.current(term, attempt.caller)
    is_stale = attempt.epoch != number
    if attempt.ends_epoch and not is_stale:
        epochs.end(attempt.caller)
        number += 1
    # `end` is the high watermark. After an attempt without a result, the client sends the `end`
    # that it knew before as `since`: the records of that attempt cannot have a lower offset.
    since = attempt.since if attempt.HasField("since") else None
    admission = Admission(epochs, term, epochs.ends, since)
    try:
        response = response_type() if is_stale else await write(admission)
    except NotLeader:
        if epochs.ends == admission.ends:
            raise
        # An epoch has ended while the write was waiting. The caller need not look for a leader.
        response = response_type()
        is_stale = True
        number = epochs.current(term, attempt.caller)
    epoch = response.epoch  # type: ignore[attr-defined]  # both services have the field
    epoch.number = number
    epoch.end = end
    epoch.is_enforced = True  # clients of release 0.8 rely on the end of an epoch only with this
    epoch.is_stale = is_stale
    return response
