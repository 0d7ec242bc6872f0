"""Nothing that a power failure alone leaves behind is called corruption or loss."""

from contextlib import closing
from threading import Event

import pytest

from quorumlog.log.inspection.damage import Severity
from quorumlog.log.inspection.repair import plan
from quorumlog.log.inspection.scrubber import Scrubber
from quorumlog.log.inspection.verify import verify_log
from sim.storage.batches import DIRECTORY, FixedClock, open_complete
from sim.storage.interruptions import calls_of, crashed
from sim.storage.scenarios import SCENARIOS, Scenario
from support.events import logged


@pytest.mark.long
@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda scenario: scenario.name)
def test_no_check_finds_damage_after_a_power_cut_at_any_call(scenario: Scenario) -> None:
    for call in calls_of(scenario):
        disk, _ = crashed(scenario, call, 0)
        disk.crash()
        findings = verify_log(disk, DIRECTORY, with_records=False).report.findings
        assert not [each for each in findings if each.severity is Severity.DAMAGE], call
        planned = plan(disk, DIRECTORY, FixedClock())
        assert (planned.lost, planned.refusals) == ([], []), call
        with closing(open_complete(disk, scenario.config)) as log, logged("rot_found") as events:
            scrubber = Scrubber(log, disk, FixedClock(), Event(), bytes_s=2**60)
            while scrubber.check_next() is not None:
                pass
            assert events.empty(), (call, events.get())
            log.check_open_segment()
            assert log.maintenance.find_missing_segment() is None
