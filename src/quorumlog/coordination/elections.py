"""Elections: a lock whose holder announces a value."""

import asyncio
import uuid
from collections.abc import AsyncGenerator, Awaitable, Callable
from functools import partial
from typing import Final, TypeVar, cast

from quorumlog._base.runtime import callables, checks
from quorumlog._base.runtime.complete_reads import complete_read
from quorumlog._base.runtime.logger import get_logger
from quorumlog.coordination.leases import Granting
from quorumlog.coordination.locks import AsyncHeldLock, acquired, grant_of, holders_of
from quorumlog.coordination.models import Holder
from quorumlog.coordination.ports import TablePort
from quorumlog.coordination.watches import HOLD_S
from quorumlog.errors import LockLost, OutcomeUnknown, Unavailable
from quorumlog.protocol._pb import table_pb2 as pb

T = TypeVar("T")

_log = get_logger(__name__)

_RETRY_S: Final = 1.0


class AsyncLeadership(AsyncHeldLock):
    """This program leads. ``async with`` resigns at the end of the block."""

    async def announce(self, value: str) -> None:
        """Replace the value that observers see, up to 4,096 bytes.

        Raises:
            LockLost: this program no longer leads.
        """
        announce = pb.Announce(lease=self.id, value=checks.text("value", value))
        await self._port.write(pb.Command(request_id=uuid.uuid4().bytes, announce=announce))

    async def resign(self) -> None:
        """Hand the leadership to the next candidate. Can be called again."""
        await self.revoke()


class AsyncElection:
    """Chooses one leader among the candidates, in the order of their arrival."""

    def __init__(self, port: TablePort, name: str, ttl_s: float) -> None:
        """Use ``client.election``."""
        self.name = name
        self._port = port
        self._grant = partial(grant_of, name, ttl_s, 1)
        self._grant("")  # checks the arguments

    def campaign(
        self, value: str = "", *, timeout_s: float | None = None, cancel_on_loss: bool = False
    ) -> Granting[AsyncLeadership]:
        """Wait until this program leads. Use the result with ``await`` or ``async with``.

        Args:
            value: what observers see, for example an address. Up to 4,096 bytes.
            timeout_s: raise ``LockBusy`` after this time. None: wait without a limit.
            cancel_on_loss: cancel the ``async with`` block when the leadership is lost.
        """
        grant = self._grant(value)
        limit_s = checks.time_limit(timeout_s)
        cancel_on_loss = checks.flag("cancel_on_loss", cancel_on_loss)

        async def elected() -> AsyncLeadership:
            leadership = await acquired(AsyncLeadership, self._port, grant, limit_s)
            leadership._cancels_on_loss = cancel_on_loss
            return leadership

        return Granting(elected())

    async def campaign_until_elected(self, value: str = "") -> AsyncLeadership:
        """Like ``campaign``, but also wait while the cluster is down."""
        while True:
            try:
                return await self.campaign(value)
            except (Unavailable, OutcomeUnknown) as error:
                _log.warning("campaign_repeated", election=self.name, error=str(error))
                await asyncio.sleep(_RETRY_S)

    async def run(self, work: Callable[[AsyncLeadership], Awaitable[T]], value: str = "") -> T:
        """Run ``work`` only while this program leads. Resign when it ends, and return its result.

        If the leadership is lost, ``work`` is cancelled a quarter of the time to live before the
        lease can expire. The program then campaigns again, and calls ``work`` again when it leads.
        """
        callables.check_function("work", work)
        while True:
            leadership = await self.campaign_until_elected(value)
            leadership._cancels_on_loss = True
            try:
                async with leadership:
                    return cast(T, await callables.completed("work", work(leadership)))
            except LockLost as error:
                if error.lease != leadership.token:
                    raise
                _log.warning("leadership_of_election_lost", election=self.name)

    async def leader(self) -> Holder | None:
        """Return the present leader, or None."""
        response = await self._port.read_lock(pb.ReadLockRequest(lock=self.name))
        return next(iter(holders_of(response)), None)

    @complete_read
    async def observe(self) -> AsyncGenerator[Holder | None, None]:
        """Yield the present leader, and again when the leader or its value has changed. None: there
        is no leader. An observer that is slow gets only the newest state."""
        request = pb.ReadLockRequest(lock=self.name)
        while True:
            response = await self._port.read_lock(request)
            revision = response.holders[0].revision if response.holders else 0
            if revision != request.known_revision or not request.wait_ms:
                yield next(iter(holders_of(response)), None)
            request.known_revision, request.wait_ms = revision, int(HOLD_S * 1000)
