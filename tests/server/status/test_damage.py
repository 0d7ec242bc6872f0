"""The reports of damage, and the advice that follows from them."""

from dataclasses import replace

from quorumlog.replication.repair.damage import Outlook
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.status.damage import advice_on
from quorumlog.server.status.reports.damage import (
    Content,
    DamagedRange,
    damage_messages,
    damage_of,
    describe_all,
    merged,
)


def lost(first, end, **changes):
    batches = DamagedRange(
        range(first + 2, end + 2), range(first, end), Outlook.LOST, Content.RECORDS
    )
    return replace(batches, **changes)


def test_only_ranges_that_touch_and_are_alike_are_merged():
    unknown = lost(6, 7, content=Content.UNKNOWN)
    ranges = [lost(3, 6), lost(1, 2), lost(2, 4), unknown, lost(9, 10)]
    assert merged(ranges) == [lost(1, 6), unknown, lost(9, 10)]


def test_batches_that_several_replicas_report_are_named_once():
    command = lost(20, 21, offsets=range(20, 20), content=Content.COMMANDS)
    assert describe_all([lost(1, 3), lost(2, 5), lost(9, 10), lost(9, 10), command, command]) == (
        "the records at offsets 1 to 4, 9 and a batch without records before offset 20"
    )
    assert describe_all([lost(2 * n, 2 * n + 1) for n in range(13)]).endswith("and 3 more places")


def test_a_report_reaches_another_node_unchanged():
    report = {3: [lost(1, 3, outlook=Outlook.SILENT, silent=("b",), offline_advice="repair")]}
    assert damage_of(damage_messages(report)) == report


def test_a_delayed_repair_names_its_obstacle_and_advises_no_loss():
    delayed = lost(1, 3, outlook=Outlook.DELAYED, obstacle="the disk is full")
    [advice] = advice_on(MetadataState(), 1, {"a": [delayed], "b": [delayed]})
    assert advice.message == (
        "group 1 on a, b cannot read the records at offsets 1 to 2, and the repair waits: the disk "
        "is full"
    )
    assert "accept-loss" not in advice.action
