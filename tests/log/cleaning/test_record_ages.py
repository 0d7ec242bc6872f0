"""Which records are old enough to be deleted when one machine's wall clock is set."""

from dataclasses import dataclass

import pytest

from quorumlog.log.cleaning.record_ages import MAX_GAP_S, RecordAges, SteadyClock
from quorumlog.types import Offset

HOUR_S = 3600.0
DAY_S = 24 * HOUR_S


class Machine:
    """Its wall clock can be set; time goes by for both of its clocks."""

    def __init__(self, wall_s: float = 1e9) -> None:
        self.now_s, self.wall_s = 50.0, wall_s

    def monotonic_s(self) -> float:
        return self.now_s

    def wall_ms(self) -> int:
        return int(self.wall_s * 1000)

    def pass_time(self, seconds: float) -> None:
        self.now_s += seconds
        self.wall_s += seconds


@dataclass(frozen=True)
class Segment:
    next_offset: Offset
    last_timestamp_ms: int


def segment(machine: Machine, next_offset: int, age_s: float = 0.0) -> Segment:
    return Segment(Offset(next_offset), int((machine.wall_s - age_s) * 1000))


def test_timestamps_count_if_the_clock_was_not_set() -> None:
    machine = Machine()
    old, young = segment(machine, 10, 2 * HOUR_S), segment(machine, 20)
    ages = RecordAges(machine, 20, young.last_timestamp_ms)
    assert ages.by_local_clock(HOUR_S)(old)
    assert not ages.by_local_clock(HOUR_S)(young)
    machine.pass_time(2 * HOUR_S)
    assert ages.by_local_clock(HOUR_S)(young)


@pytest.mark.parametrize("was_found", [True, False])
def test_a_clock_that_is_set_forward_does_not_age_records(was_found: bool) -> None:
    machine = Machine()
    young = segment(machine, 20)
    ages = RecordAges(machine, 20 if was_found else 0, young.last_timestamp_ms)
    ages.observe(20, DAY_S)
    machine.wall_s += 2 * DAY_S
    for is_older in (ages.by_local_clock(DAY_S), ages.by_monotonic_clock(DAY_S)):
        assert not is_older(young)
    machine.pass_time(DAY_S + 1)
    for is_older in (ages.by_local_clock(DAY_S), ages.by_monotonic_clock(DAY_S)):
        assert is_older(young)


def test_a_clock_that_was_wrong_at_boot_and_is_corrected_deletes_nothing_too_early() -> None:
    machine = Machine(wall_s=0)
    ages = RecordAges(machine, 0, 0)
    first = segment(machine, 10)
    ages.observe(10, HOUR_S)
    machine.pass_time(60)
    machine.wall_s += 1.7e9
    later = segment(machine, 20)
    ages.observe(20, HOUR_S)
    machine.pass_time(HOUR_S - 120)
    assert not ages.by_local_clock(HOUR_S)(first)
    machine.pass_time(120)
    ages.observe(20, HOUR_S)
    assert ages.by_local_clock(HOUR_S)(first)
    machine.pass_time(HOUR_S)
    assert ages.by_local_clock(HOUR_S)(later)


def test_a_long_pause_before_the_start_counts_for_an_hour() -> None:
    machine = Machine()
    last = segment(machine, 10)
    machine.wall_s += 30 * DAY_S
    ages = RecordAges(machine, 10, last.last_timestamp_ms)
    assert ages.by_local_clock(MAX_GAP_S - 1)(last)
    assert not ages.by_local_clock(MAX_GAP_S + 1)(last)
    # What is older than the last record by the whole age goes in spite of the pause.
    older = Segment(Offset(5), last.last_timestamp_ms - int(DAY_S * 1000))
    assert ages.by_local_clock(DAY_S)(older)


def test_a_time_that_other_nodes_confirm_counts() -> None:
    machine = Machine()
    old = segment(machine, 10, 30 * DAY_S)
    ages = RecordAges(machine, 10, old.last_timestamp_ms)
    ages.observe(10, DAY_S)
    assert ages.by_cluster_time(DAY_S, machine.wall_ms())(old)
    assert not ages.by_monotonic_clock(DAY_S)(old)


def test_few_observations_are_kept_and_no_age_is_overestimated() -> None:
    machine = Machine()
    ages = RecordAges(machine, 0, 0)
    appended_s: list[float] = []
    for offset in range(5_000):
        appended_s.append(machine.now_s)
        ages.observe(offset + 1, HOUR_S)
        machine.pass_time(7)
        if offset % 500 == 499:
            is_older = ages.by_monotonic_clock(HOUR_S)
            known = [end for end in range(1, offset + 2) if is_older(Segment(Offset(end), 0))]
            if known:
                assert HOUR_S < machine.now_s - appended_s[known[-1] - 1] < HOUR_S * 1.05
    assert len(ages._seen) < 70


def test_a_steady_clock_follows_steps_back_and_not_forward() -> None:
    machine = Machine(wall_s=1000)
    steady = SteadyClock(machine)
    machine.pass_time(10)
    machine.wall_s += 500
    assert steady.wall_ms() == 1_010_000
    machine.wall_s -= 800
    assert steady.wall_ms() == 710_000
