"""Tells the handler that has produced a record of its outcome (``handlers/outputs.py``)."""

import asyncio
from typing import Any
from weakref import WeakSet

from quorumlog.client.models import RecordMetadata
from quorumlog.client.output_barrier import Failure
from quorumlog.client.producing.callbacks import OnDelivery, is_unwatched
from quorumlog.errors import QuorumlogError
from quorumlog.handlers.outputs import Output


class CallbackOutput(Output):
    """A record of ``produce``. It takes the place of the record's callback."""

    def __init__(self, producer: object, on_delivery: OnDelivery) -> None:
        super().__init__(producer)
        self.__wrapped__ = on_delivery
        self.has_callback = not is_unwatched(on_delivery)

    def __call__(self, outcome: RecordMetadata | QuorumlogError) -> None:
        self.end(outcome if isinstance(outcome, QuorumlogError) else None)
        self.__wrapped__(outcome)


class FutureOutput(Output):
    """A record or a chunk with a future. The program may cancel that while the records are still
    sent, so their batch ends this output."""

    def __init__(self, producer: object, watched: "WeakSet[asyncio.Future[Any]]") -> None:
        super().__init__(producer)
        self.failure: Failure | None = None
        """None if the program was waiting for the future when it failed."""
        self._watched = watched

    @property
    def is_lost(self) -> bool:
        failure = self.failure
        if failure is None or self.was_raised:
            return False
        return not (failure.was_retrieved or failure.future in self._watched)
