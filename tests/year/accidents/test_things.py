"""The kinds of things come from their names, and each harm leaves what it says."""

import random

import pytest

from quorumlog._base.runtime.system import SystemDisk
from sim.disk import SimDisk
from year.accidents.things import EMPTIED, MISSING, OLDER, TOP, Directory, harmed, kinds_in

EARLIER = {TOP: None, "7": None, "7/01.log": b"a"}
TREE = {TOP: None, "0": None, "7": None, "7/01.log": b"ab", "7/05.log": b"c", "7/new-kind": b""}


def test_a_new_name_is_a_new_kind_and_so_is_the_last_of_a_series():
    assert kinds_in(TREE) == {
        TOP: [TOP],
        "0": ["0"],
        "N": ["7"],
        "N/N.log": ["7/01.log"],
        "N/LAST.log": ["7/05.log"],
        "N/new-kind": ["7/new-kind"],
    }


@pytest.mark.parametrize(("harm", "path"), [(EMPTIED, "7/new-kind"), (OLDER, "7/05.log")])
def test_what_changes_nothing_is_no_accident(harm, path):
    assert list(harmed(harm, path, TREE, [EARLIER])) == []


@pytest.mark.parametrize("is_real", [False, True])
@pytest.mark.parametrize(
    ("harm", "path", "expected"),
    [
        (MISSING, TOP, {}),
        (EMPTIED, "7", {TOP: None, "0": None, "7": None}),
        (EMPTIED, "7/01.log", TREE | {"7/01.log": b""}),
        (OLDER, "7", EARLIER | {"0": None}),
        (OLDER, "7/01.log", TREE | {"7/01.log": b"a"}),
    ],
)
async def test_a_harm_changes_only_its_thing(harm, path, expected, is_real, tmp_path):
    directory = Directory(SystemDisk() if is_real else SimDisk(random.Random(0)), f"{tmp_path}/d")
    await directory.replace(TOP, TREE)
    (left,) = harmed(harm, path, TREE, [EARLIER])
    await directory.replace(path, left)
    assert await directory.read() == expected
