"""Background work at a bounded rate."""

import pytest

from quorumlog.log.throttle import Stopped, Throttle
from sim.storage.batches import FixedClock


class ClockedSignal:
    """Waiting moves the clock; counts the waits."""

    def __init__(self, clock: FixedClock) -> None:
        self._clock = clock
        self.is_stopped = False
        self.waits = 0

    def is_set(self) -> bool:
        return self.is_stopped

    def wait(self, timeout: float) -> bool:
        self.waits += 1
        self._clock.now_s += timeout
        return self.is_stopped


def test_work_takes_as_long_as_its_bytes_at_the_rate() -> None:
    clock = FixedClock()
    signal = ClockedSignal(clock)
    throttle = Throttle(1_000, clock, signal)
    for _ in range(500):
        throttle.spend(7)
    assert throttle.spent_bytes == 3_500
    assert clock.now_s == pytest.approx(3.5, abs=0.02)
    assert signal.waits < 200


def test_unused_time_does_not_increase_the_rate_later() -> None:
    clock = FixedClock()
    throttle = Throttle(1_000, clock, ClockedSignal(clock))
    clock.now_s = 100.0
    throttle.spend(1_000)
    throttle.spend(1_000)
    assert clock.now_s == pytest.approx(102.0)


def test_slow_work_does_not_wait() -> None:
    clock = FixedClock()
    signal = ClockedSignal(clock)
    throttle = Throttle(1_000, clock, signal)
    for _ in range(50):
        clock.now_s += 0.1
        throttle.spend(15)
    assert signal.waits == 0


def test_a_signal_that_is_set_stops_the_next_piece_of_work() -> None:
    clock = FixedClock()
    signal = ClockedSignal(clock)
    throttle = Throttle(10**9, clock, signal)
    throttle.spend(1)
    signal.is_stopped = True
    with pytest.raises(Stopped):
        throttle.spend(1)


def test_a_signal_that_is_set_during_a_wait_stops_the_work() -> None:
    clock = FixedClock()
    signal = ClockedSignal(clock)
    throttle = Throttle(10, clock, signal)

    def stop_while_waiting(timeout: float) -> bool:
        signal.is_stopped = True
        return True

    signal.wait = stop_while_waiting
    with pytest.raises(Stopped):
        throttle.spend(1_000)
