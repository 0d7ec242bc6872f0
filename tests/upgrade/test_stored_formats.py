"""What this release adds to the logs of partitions and tables has a feature level, or needs none.

The commands of the metadata have their own table, in ``broker/metadata/levels.py``.
"""

import os
import subprocess
import sys

from upgrade import stored_formats
from upgrade.release import RELEASE_0_2, source_of

NEEDS_LEVEL_0_3 = {"seal checkpoint"}

IGNORED_BY_RELEASE_0_2 = {"field Header.stamp", "row WAIT", "key starting/", "key blocked/"}
"""Decision 0037 has the reasons."""


def test_everything_that_release_0_2_does_not_know_is_listed():
    printed = subprocess.check_output(
        [sys.executable, stored_formats.__file__],
        env=os.environ | {"PYTHONPATH": str(source_of(RELEASE_0_2))},
        text=True,
    )
    old, new = set(printed.splitlines()), set(stored_formats.names())
    assert old <= new
    assert new - old == NEEDS_LEVEL_0_3 | IGNORED_BY_RELEASE_0_2
