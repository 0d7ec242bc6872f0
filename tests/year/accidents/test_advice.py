"""The operator takes from a text only what it advises, and only the losses that it names."""

import pytest

from year.accidents.advice import Act, Command, Loss, losses_in, steps_in

PARTITIONS = {"t/1": ("t", 1), "groups/1": ("t", 1), "t/10": ("t", 10)}


def test_commands_are_split_as_by_a_shell_and_keep_their_order_among_plain_acts():
    text = "Restart the node, or stop the node and run `quorumlog log repair '/my data'`."
    assert steps_in(text) == [Act.RESTART, Command(("log", "repair", "/my data"), needs_stop=True)]


def test_a_command_that_is_only_mentioned_is_no_advice():
    assert steps_in("use a directory that `quorumlog backup` created, or of `quorumlog dev`") == []


def test_a_command_can_advise_itself_with_a_further_flag():
    plan = Command(("log", "repair", "d"))
    assert steps_in("run the command again with --yes", plan) == [
        Command((*plan.arguments, "--yes"))
    ]


@pytest.mark.parametrize(
    ("text", "losses"),
    [
        ("/d/groups/1: offsets [3, 5) are lost", [Loss("t", 1, 3, 5)]),
        ("/d/groups/1: offsets [3, ?) are lost", [Loss("t", 1, 3, None)]),
        ("t/10: records from offset 1,200 may be lost", [Loss("t", 10, 1200, None)]),
        ("t/1 has lost 1 object:\n  give up the records before 7", [Loss("t", 1, 0, 7)]),
        ("lost: all of t/1, of which this node has no replica", [Loss("t", 1, 0, None)]),
        ("t/1: offsets [0, 5) are only in object storage", []),
        ("t/1 has lost something", []),
        ("t/1 is fine\noffsets [3, 5) are lost", []),
    ],
)
def test_a_loss_needs_its_partition_and_its_offsets(text, losses):
    assert list(losses_in(text, PARTITIONS)) == losses
