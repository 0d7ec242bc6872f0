"""The feature level in the metadata, and the table of commands."""

import json

import pytest

from quorumlog import __version__
from quorumlog.errors import InvalidArgument, InvariantViolation, ProtocolError
from quorumlog.protocol.releases import release_of
from quorumlog.server.metadata import levels
from quorumlog.server.metadata._pb import metadata_pb2 as pb
from quorumlog.server.metadata.levels import (
    FIELDS,
    LEVEL_0_1,
    LEVEL_0_2,
    LEVEL_0_3,
    NEWEST,
    check_level,
    raise_command,
)
from quorumlog.server.metadata.state import MetadataState


def fields_of(message):
    """The fields of ``message`` and of all messages in it, as pairs of names."""
    found = set()
    for field in message.fields:
        found.add((message.name, field.name))
        if field.message_type is not None:
            found |= fields_of(field.message_type)
    return found


def apply(state, command):
    result = state.apply(command.SerializeToString(), state.applied_index + 1)
    assert not result.error


def run(state, node, version):
    message = pb.Node(id=node, address=f"{node}:7400", version=version)
    apply(state, pb.Command(register_node=pb.RegisterNode(node=message)))


def test_every_field_of_every_command_has_one_level():
    listed = [
        (message, field)
        for message, added in FIELDS.items()
        for names in added.values()
        for field in names.split()
    ]
    assert sorted(listed) == sorted(fields_of(pb.Command.DESCRIPTOR))


def test_the_newest_level_is_not_above_this_release():
    assert release_of(__version__) >= NEWEST


def test_a_command_that_is_missing_in_the_table_is_refused(monkeypatch):
    monkeypatch.delitem(levels._LEVEL_OF, ("Command", "allocate_producer"))
    with pytest.raises(InvalidArgument, match="allocate_producer has no feature level"):
        check_level(pb.Command(allocate_producer={}), NEWEST)


@pytest.mark.parametrize(
    ("command", "too_low", "enough"),
    [
        (pb.Command(change_permissions={}), LEVEL_0_1, LEVEL_0_2),
        (pb.Command(delete_topic={"name": "t", "first_group": 1}), LEVEL_0_1, LEVEL_0_2),
        (pb.Command(create_topic={"config": {"table": False}}), LEVEL_0_1, LEVEL_0_2),
        (raise_command(LEVEL_0_3), LEVEL_0_2, LEVEL_0_3),
    ],
)
def test_a_command_with_a_field_above_the_level_is_refused(command, too_low, enough):
    check_level(command, enough)
    with pytest.raises(InvalidArgument, match=rf"needs feature level 0\.{enough[1]}"):
        check_level(command, too_low)


def test_an_upgrade_reaches_level_0_2_and_only_a_command_goes_further():
    state = MetadataState()
    run(state, "a", "0.3.0")
    run(state, "b", "0.1.0")
    assert state.level == LEVEL_0_1
    run(state, "b", "0.3.0")
    assert state.level == LEVEL_0_2
    assert json.loads(state.snapshot())["format"] == 5
    apply(state, raise_command(LEVEL_0_3))
    assert state.has_level(LEVEL_0_3)


def test_a_raised_level_never_falls():
    state, again = MetadataState(), MetadataState()
    apply(state, raise_command(LEVEL_0_3))
    apply(state, raise_command(LEVEL_0_2))
    run(state, "a", "0.2.0")
    again.restore(state.snapshot())
    assert (state.level, again.level) == (LEVEL_0_3, LEVEL_0_3)


def test_an_unknown_level_stops_the_node():
    state = MetadataState()
    with pytest.raises(InvariantViolation, match=r"upgrade quorumlog.*not '7\.1'"):
        state.apply(raise_command((7, 1)).SerializeToString(), 1)


@pytest.mark.parametrize(
    "change",
    [
        lambda tree: tree.update(level="7.1"),
        lambda tree: tree.update(later={}),
        lambda tree: tree["settings"].update(quotas=1),
        lambda tree: tree["topics"][0].update(later="a"),
        lambda tree: tree["topics"][0]["config"].update(tiered=True),
        lambda tree: tree["topics"][0]["partitions"][0].extend(range(9)),
        lambda tree: tree["nodes"][0].extend(range(9)),
    ],
)
def test_a_snapshot_with_something_unknown_is_refused(change):
    state = MetadataState()
    apply(state, raise_command(NEWEST))
    run(state, "a", __version__)
    topic = pb.CreateTopic(name="t", partitions=1, replicas=1, candidates=["a"])
    apply(state, pb.Command(create_topic=topic))
    tree = json.loads(state.snapshot())
    change(tree)
    with pytest.raises(ProtocolError):
        MetadataState().restore(json.dumps(tree).encode())
