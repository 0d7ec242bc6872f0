"""The feature level in the metadata."""

import json

import pytest

from quorumlog import __version__
from quorumlog.errors import InvariantViolation, ProtocolError
from quorumlog.protocol.releases import release_of
from quorumlog.server.metadata._pb import metadata_pb2 as pb
from quorumlog.server.metadata.levels import (
    LEVEL_0_3,
    NEWEST,
    UNRAISED,
    raise_command,
)
from quorumlog.server.metadata.state import MetadataState


def apply(state, command):
    result = state.apply(command.SerializeToString(), state.applied_index + 1)
    assert not result.error


def run(state, node, version):
    message = pb.Node(id=node, address=f"{node}:7400", version=version)
    apply(state, pb.Command(register_node=pb.RegisterNode(node=message)))


def test_the_newest_level_is_not_above_this_release():
    assert release_of(__version__) >= NEWEST


def test_only_a_command_raises_the_level():
    state, again = MetadataState(), MetadataState()
    run(state, "a", __version__)
    again.restore(state.snapshot())
    assert (state.level, again.level) == (UNRAISED, UNRAISED)
    apply(state, raise_command(LEVEL_0_3))
    assert state.has_level(LEVEL_0_3)


def test_a_raised_level_never_falls():
    state, again = MetadataState(), MetadataState()
    apply(state, raise_command(LEVEL_0_3))
    apply(state, raise_command(UNRAISED))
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
