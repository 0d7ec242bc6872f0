"""A replica becomes the only voter of a new generation, whenever the power fails."""

from contextlib import closing, suppress
from random import Random

import pytest

from quorumlog.log.config import LogConfig
from quorumlog.log.format.batch import Draft, Kind
from quorumlog.log.hard_state import HardState, HardStateFile
from quorumlog.log.opening.install import create_first_segment
from quorumlog.log.state_snapshot import LogOrigin, StateSnapshot, save_snapshot
from quorumlog.replication.catch_up.generations import (
    Admission,
    Generation,
    Loss,
    admission_of,
    is_left_behind,
)
from quorumlog.replication.catch_up.resync import ResyncMarker, write_marker
from quorumlog.replication.catch_up.takeover import Takeover
from quorumlog.replication.core.members import Members
from quorumlog.replication.core.messages import AppendRequest
from quorumlog.replication.group_files import GroupFiles, configurations_in
from sim.disk import SimDisk, SimulatedCrash
from sim.storage.batches import FixedClock

GROUP, DIRECTORY = 7, "groups/7"
GENERATION = Generation.after(3, 2, Loss.NEWEST)


def files_of(disk):
    return GroupFiles(disk, "groups", FixedClock(), "a")


def takeover_on(disk):
    return Takeover(files_of(disk), disk, FixedClock(), "a", GROUP, GENERATION)


def take_over(disk):
    takeover_on(disk).run(LogConfig(), lambda log, term: None)


def survivor(seed):
    disk = SimDisk(Random(seed))
    with closing(files_of(disk).open(GROUP, LogConfig())) as opened:
        opened.hard_state_file.save(HardState(3))
        opened.log.append([Draft.of(b"kept", 1).stamp(1, 3, 0, 0)])
    write_marker(disk, DIRECTORY, ResyncMarker(0, 0, "it was catching up"))
    return disk


@pytest.mark.long
def test_a_power_cut_at_every_call_never_leaves_the_new_term_with_the_old_members():
    disk = survivor(0)
    before = disk.changes
    take_over(disk)
    for change in range(1, disk.changes - before + 2):
        for seed in range(4):
            disk = survivor(100 * seed + change)
            disk.crash_before(change)
            with suppress(SimulatedCrash):
                take_over(disk)
            disk.crash()
            with closing(files_of(disk).open(GROUP, LogConfig())) as opened:
                is_new = max(opened.hard_state.term, opened.log.last_term) > 3
                assert is_new == bool(configurations_in(opened.log, None).entries)
            if not takeover_on(disk).is_complete():
                take_over(disk)
            disk.crash()
            assert takeover_on(disk).is_complete()
            with closing(files_of(disk).open(GROUP, LogConfig())) as opened:
                index, members = configurations_in(opened.log, None).entries[-1]
                assert (index >= GENERATION.first_index, members) == (True, Members(("a",)))
                assert not opened.recovering
                assert bytes(opened.log.slice(1, 1)[0].body) == b"kept"


def test_a_gap_leads_up_to_a_state_that_the_log_had_not_reached():
    disk, origin = (
        SimDisk(Random(0)),
        LogOrigin(
            start_index=11, base_offset=100, prev_term=2, prev_timestamp_ms=5, start_offset=100
        ),
    )
    disk.make_directory(DIRECTORY)
    create_first_segment(disk, DIRECTORY, FixedClock(), LogConfig(), origin)
    save_snapshot(disk, DIRECTORY, StateSnapshot(20, 3, 150, 9, b"", b"state", origin))
    write_marker(disk, DIRECTORY, ResyncMarker(0, 0, "it was catching up"))
    with closing(HardStateFile(disk, f"{DIRECTORY}/hard-state")) as file:
        file.save(HardState(3))
    take_over(disk)
    with closing(files_of(disk).open(GROUP, LogConfig())) as opened:
        gap = opened.log.slice(11, 1)[0].header
        assert (gap.kind, gap.last_index, gap.term, gap.next_offset) == (Kind.GAP, 20, 3, 150)


@pytest.mark.parametrize("loss", Loss)
@pytest.mark.parametrize(
    ("term", "index"), [(0, 0), (2**22 - 1, 5), (7, 2**34 - 1), (2**23, 2**35)]
)
def test_a_generation_leaves_all_earlier_replicas_behind(term, index, loss):
    generation = Generation.after(term, index, loss)
    assert Generation.beginning_at(generation.first_index).loss is loss
    assert is_left_behind(term, index, generation.first_index)
    request = AppendRequest(generation.first_term, generation.first_index, 0, 0, ())
    assert admission_of(request, term, has_history=True) is Admission.START_EMPTY
    assert admission_of(request, term, has_history=False) is Admission.ACCEPT
    old = AppendRequest(term, index, term, index, ())
    assert admission_of(old, generation.first_term, has_history=True) is Admission.IGNORE


def test_a_group_that_reaches_such_numbers_by_itself_is_not_affected():
    term, index = GENERATION.first_term, GENERATION.first_index
    request = AppendRequest(term, index, term, index, ())
    assert admission_of(request, term - 1000, has_history=True) is Admission.ACCEPT
    assert not is_left_behind(5, index - 1_000_000, index)
