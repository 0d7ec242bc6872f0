"""The reserve for a full disk: which writes may use how much of it, and when it is restored."""

import errno
from random import Random

import pytest

from quorumlog.errors import DiskFull
from quorumlog.replication.space_reserve import Purpose, SpaceReserve
from sim.disk import SimDisk

DISK_BYTES = 1600
RESERVE_BYTES = 100


def reserve_on(disk: SimDisk, low: list[bool] | None = None) -> SpaceReserve:
    calls = [] if low is None else low
    reserve = SpaceReserve(disk, "reserve", RESERVE_BYTES, lambda: calls.append(True))
    assert reserve.restore()
    return reserve


def fill(disk: SimDisk) -> None:
    """Let other programs fill the disk."""
    file = disk.open("others", create=True)
    file.allocate(file.size_bytes() + (disk.free_bytes() or 0))
    assert disk.free_bytes() == 0


def write(disk: SimDisk, name: str, size_bytes: int) -> None:
    file = disk.open(name, create=True)
    file.truncate(0)
    file.allocate(size_bytes)


def test_the_missing_bytes_are_exactly_what_ends_the_shortage() -> None:
    disk = SimDisk(Random(1), DISK_BYTES)
    reserve = reserve_on(disk)
    assert reserve.missing_bytes() == 0
    fill(disk)
    reserve.covering(lambda: write(disk, "log", 30))
    others = disk.open("others")
    others.truncate(others.size_bytes() - reserve.missing_bytes() + 1)
    assert not reserve.restore()
    others.truncate(others.size_bytes() - 1)
    assert reserve.restore()


def test_the_reserve_is_a_sixteenth_of_a_small_disk_and_none_on_one_of_unknown_size() -> None:
    disk = SimDisk(Random(1), 320)
    assert SpaceReserve(disk, "reserve", RESERVE_BYTES).restore()
    assert len(disk.content("reserve")) == 20
    disk = SimDisk(Random(1))
    assert SpaceReserve(disk, "reserve", RESERVE_BYTES).restore()
    assert not disk.exists("reserve")


@pytest.mark.parametrize(
    ("purpose", "most_bytes"),
    [(Purpose.RECORDS, 50), (Purpose.RECORDS_BEFORE_COMMANDS, 75), (Purpose.URGENT, 100)],
)
def test_records_leave_a_part_of_the_reserve_for_commands_that_free_space(
    purpose: Purpose, most_bytes: int
) -> None:
    disk = SimDisk(Random(1), DISK_BYTES)
    low: list[bool] = []
    reserve = reserve_on(disk, low)
    fill(disk)
    reserve.covering(lambda: write(disk, "log", most_bytes), lambda: purpose)
    assert (reserve.is_low, low) == (True, [True])
    disk = SimDisk(Random(1), DISK_BYTES)
    reserve = reserve_on(disk)
    fill(disk)
    with pytest.raises(OSError, match="No space"):
        reserve.covering(lambda: write(disk, "log", most_bytes + 1), lambda: purpose)
    assert len(disk.content("reserve")) == RESERVE_BYTES - most_bytes


def test_other_errors_do_not_use_the_reserve() -> None:
    disk = SimDisk(Random(1), DISK_BYTES)
    reserve = reserve_on(disk)

    def fail() -> None:
        raise OSError(errno.EIO, "broken")

    with pytest.raises(OSError, match="broken"):
        reserve.covering(fail)
    assert not reserve.is_low
    assert len(disk.content("reserve")) == RESERVE_BYTES


def test_the_disk_is_low_until_the_reserve_is_complete_and_as_much_is_free() -> None:
    disk = SimDisk(Random(1), DISK_BYTES)
    reserve = reserve_on(disk)
    fill(disk)
    reserve.covering(lambda: write(disk, "log", RESERVE_BYTES))
    others = disk.open("others")
    for freed_bytes, expected_bytes in ((30, 25), (50, 75), (20, 100), (99, 100)):
        others.truncate(others.size_bytes() - freed_bytes)
        assert not reserve.restore()
        assert (reserve.is_low, len(disk.content("reserve"))) == (True, expected_bytes)
    others.truncate(others.size_bytes() - 1)
    assert reserve.restore()
    assert not reserve.is_low


def test_without_a_reserve_a_full_disk_raises_its_error() -> None:
    disk = SimDisk(Random(1), DISK_BYTES)
    reserve = SpaceReserve(disk, "reserve", 0)
    assert reserve.restore()

    def refuse() -> None:
        raise DiskFull("full")

    with pytest.raises(DiskFull):
        reserve.covering(refuse)
    assert not reserve.is_low
