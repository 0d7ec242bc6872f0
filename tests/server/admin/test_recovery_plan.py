"""Which partitions the plan of a recovery leaves to an election."""

from types import SimpleNamespace

import pytest

from quorumlog.server.admin.recovery_plan import _can_have_leader
from quorumlog.server.status.reports.copies import Copy


@pytest.mark.parametrize(
    ("voters", "intact", "recovering", "elects"),
    [
        ("ab", "a", "b", True),
        ("abcd", "ab", "c", True),
        ("ab", "a", "", False),
        ("ab", "", "ab", False),
        ("abc", "a", "bc", False),
        ("", "a", "", False),
    ],
)
def test_weak_votes_count_as_in_an_election(voters, intact, recovering, elects):
    copies = {
        node: Copy(voters=list(voters), is_recovering=node in recovering)
        for node in intact + recovering
    }
    assert _can_have_leader(SimpleNamespace(config_index=0), copies) == elects
