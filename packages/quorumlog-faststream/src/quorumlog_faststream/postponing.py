"""Gives ``RetryLater`` its meaning, before the ``ack_policy`` can take it for a failure."""

from types import TracebackType
from typing import cast

from faststream import BaseMiddleware

from quorumlog._shared.handlers.failures import postponement
from quorumlog_faststream.sources import Delivery


class Postponing(BaseMiddleware):
    """Postpones the record. The exception continues, so that other middlewares roll back."""

    async def after_processed(
        self,
        exc_type: type[BaseException] | None = None,
        exc_val: BaseException | None = None,
        exc_tb: TracebackType | None = None,
    ) -> bool:
        delivery, later = cast(Delivery, self.msg), postponement(exc_val)
        if later is not None and not delivery.is_settled:
            delivery.is_settled = True
            delivery.postpone(delivery.retry_delay_s if later.delay_s is None else later.delay_s)
        return False
