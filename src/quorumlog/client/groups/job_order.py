"""Keeps the calls of one key apart in a consumer of an ordered queue.

The cluster delivers a job again as soon as it is given back, or its lease is lost. The earlier call
may still be running then, and would write after the later jobs of its key.
"""

from collections.abc import Hashable
from functools import partial
from typing import Any

from quorumlog._shared.handlers.activity import Activity, current_activity
from quorumlog._shared.handlers.timeouts import Handler
from quorumlog.client.groups.jobs import Delivery
from quorumlog.client.groups.session import Session


class JobOrder:
    """The calls of one queue consumer that may be running, also those of an earlier ``work``."""

    def __init__(self) -> None:
        self._calls: dict[Hashable, dict[Activity, Session]] = {}

    def kept_by(self, handler: Handler) -> Handler:
        """Return ``handler`` for one call of ``work``."""
        for lane in list(self._calls):
            self._forget_ended(lane)
        return partial(self._call, handler)

    async def _call(self, handler: Handler, job: Delivery[Any]) -> object:
        lane, activity = (job.partition, job.key), Activity()
        if job.key is None:
            return await handler(job)
        calls = self._calls.setdefault(lane, {})
        earlier = list(calls.items())
        calls[activity], activity.is_open = job._session, True
        token = current_activity.set(activity)
        try:
            for other, session in earlier:
                # Otherwise its handler or an operator has settled its job on purpose.
                if session is not job._session or not other.is_open:
                    await other.wait()
            result = await handler(job)
            del calls[activity]
            return result
        except Exception:
            activity.is_open = False
            await activity.wait()  # another consumer may get the next attempt
            raise
        finally:
            activity.is_open = False
            self._forget_ended(lane)
            if current_activity.get() is activity:  # not if the garbage collector closes this
                current_activity.reset(token)

    def _forget_ended(self, lane: Hashable) -> None:
        calls = self._calls.get(lane, {})
        for activity in [each for each in calls if not each.is_running]:
            del calls[activity]
        if not calls:
            self._calls.pop(lane, None)
