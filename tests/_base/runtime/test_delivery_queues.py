"""Each target gets its items in order. Failures are retried, but a bug is not."""

import asyncio

from quorumlog._base.runtime import delivery_queues
from quorumlog._base.runtime.delivery_queues import DeliveryQueues
from quorumlog.errors import InvariantViolation, Unavailable


class Targets:
    """The target "down" raises ``errors`` before it accepts anything."""

    def __init__(self, *errors):
        self.errors = list(errors)
        self.arrived = asyncio.Queue()
        self.warnings = []
        self.queues = DeliveryQueues("test", self._deliver, self._warn)
        for item, target in enumerate(["down", "down", "up"]):
            self.queues.add(target, item)

    async def _deliver(self, target, queue):
        if target == "down" and self.errors:
            raise self.errors.pop(0)
        self.arrived.put_nowait(queue.popleft())

    def _warn(self, item, error):
        self.warnings.append(item)


async def test_a_target_that_is_down_gets_its_items_later_and_holds_up_no_other(monkeypatch):
    monkeypatch.setattr(delivery_queues, "_RETRY_S", 0)
    targets = Targets(Unavailable("down"), Unavailable("still down"))
    assert [await targets.arrived.get() for _ in range(3)] == [2, 0, 1]
    assert targets.warnings == [0]
    assert not list(targets.queues.oldest())


async def test_an_invariant_violation_is_reported_and_not_retried(monkeypatch):
    loop = asyncio.get_running_loop()
    reported = loop.create_future()
    monkeypatch.setattr(loop, "call_exception_handler", reported.set_result)
    bug = InvariantViolation("a bug")
    targets = Targets(bug)
    assert (await reported)["exception"] is bug
    assert list(targets.queues.oldest()) == [0]
    assert not targets.warnings
