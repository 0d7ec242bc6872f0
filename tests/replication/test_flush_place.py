"""Small flushes of a fast disk run in the event loop, and slow ones do not block it."""

import pytest

from quorumlog.replication.flush_place import FlushPlace

QUICK_S, SLOW_S, LIMIT_S = 0.0002, 0.1, 0.001


def place_of_a_quick_disk() -> FlushPlace:
    place = FlushPlace(LIMIT_S)
    place.given_to_executor()
    place.done_on_executor(QUICK_S, 0.0)
    return place


def test_the_first_flush_does_not_run_in_the_loop() -> None:
    assert not FlushPlace(LIMIT_S).allows_loop(0.0)


def test_flushes_of_a_fast_disk_run_in_the_loop() -> None:
    assert place_of_a_quick_disk().allows_loop(0.0)


def test_with_a_limit_of_zero_the_loop_never_waits_for_a_disk() -> None:
    place = FlushPlace(0.0)
    place.given_to_executor()
    place.done_on_executor(0.0, 0.0)
    assert not place.allows_loop(0.0)


def test_the_loop_does_not_wait_behind_the_flush_of_another_group() -> None:
    place = place_of_a_quick_disk()
    place.given_to_executor()
    place.given_to_executor()
    place.done_on_executor(None, 0.0)
    assert not place.allows_loop(0.0)
    place.done_on_executor(QUICK_S, 0.0)
    assert place.allows_loop(0.0)


def test_flushes_use_at_most_half_of_the_time_of_the_loop() -> None:
    place = place_of_a_quick_disk()
    place.note(0.0004, 1.0004, object())
    assert not place.allows_loop(1.0007)
    assert place.allows_loop(1.0009)


@pytest.mark.parametrize("hung_s", [0.05, 5.0])
def test_after_a_flush_that_hung_the_next_few_run_on_the_executor(hung_s: float) -> None:
    place = place_of_a_quick_disk()
    place.note(hung_s, 1.0 + hung_s, object())
    quick_flushes = 0
    while not place.allows_loop(99.0):
        place.given_to_executor()
        place.done_on_executor(QUICK_S, 0.0)
        quick_flushes += 1
    assert 2 <= quick_flushes <= 10


def test_the_loop_does_not_flush_to_a_disk_that_hangs_now_and_then() -> None:
    place = place_of_a_quick_disk()
    refused = 0
    for turn in range(200):
        place.given_to_executor()
        place.done_on_executor(SLOW_S if turn % 8 == 0 else QUICK_S, 0.0)
        refused += not place.allows_loop(0.0)
    assert refused > 100


@pytest.mark.parametrize(
    ("times_s", "stays"),
    [((QUICK_S, 0.003, 0.002, 0.003), True), ((0.002,), False), ((QUICK_S, 0.02), False)],
    ids=["a busy machine", "a slower disk", "a disk that is often slow"],
)
def test_only_a_disk_that_is_fast_at_times_keeps_slower_flushes_in_the_loop(times_s, stays):
    place = place_of_a_quick_disk()
    for took_s in times_s * 50:
        place.note(took_s, 0.0, place)
    assert place.allows_loop(1.0) == stays


def test_a_large_flush_does_not_change_the_average_of_small_ones() -> None:
    place = place_of_a_quick_disk()
    place.given_to_executor()
    place.done_on_executor(None, 0.0)
    assert place.allows_loop(0.0)


def test_a_log_without_other_members_may_follow_its_own_flush_at_once() -> None:
    place, log, other_log = place_of_a_quick_disk(), object(), object()
    place.note(0.0004, 1.0004, log)
    assert place.allows_loop(1.0005, unreplicated_log=log)
    assert not place.allows_loop(1.0005, unreplicated_log=other_log)
    assert not place.allows_loop(1.0005)


def test_a_log_without_other_members_leaves_the_loop_after_a_flush_that_hung() -> None:
    place, log = FlushPlace(LIMIT_S), object()
    place.note(0.1, 1.1, log)
    for _ in range(50):
        place.given_to_executor()
        place.done_on_executor(QUICK_S, 1.2)
    assert not place.allows_loop(2.0, unreplicated_log=log)
    assert place.allows_loop(2.2, unreplicated_log=log)
