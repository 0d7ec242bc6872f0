"""Each call, field and value of an enum that an earlier release lacks has a decision.

Nodes before release 0.3 ignore what they do not know in a request (docs/design/compatibility.md).
"""

import ast
from collections.abc import Iterator
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path

import pytest
from google.protobuf.descriptor import Descriptor, MethodDescriptor
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from google.protobuf.descriptor_pool import DescriptorPool

from quorumlog._released.older_nodes import CHECKED_SERVICES, FIELDS, release_of_call
from quorumlog.api.serving.unknown_fields import FIRST_HINT
from quorumlog.protocol import group_keys as keys
from upgrade.release import RELEASES, source_of

_NO_TOPIC_IDS = (
    "Release 0.1 uses the topic that has the name, as its own clients expect. Every request has "
    "an id, so a refusal would make such nodes unusable. upgrade-older.md says so."
)
_NO_EPOCHS = "The response has no epoch, so the client does not trust a refusal after a retry."
_ALWAYS_FORCED = "Release 0.2 makes every change, as with force. upgrade-older.md says so."
_NOT_FILTERED = "The response lacks is_filtered, so the receiver applies the filter."
_NO_NEW_CODECS = "Below level 0.4, no batch has a codec that depends on it."
_NO_USAGE = "The response has no size and no rates, which means unknown."
_ONE_PAGE = "The response has everything, and names no further page."
_OF_THE_PLAN = "The client returns it with the plan that it confirms, and no node reads it."
_USES_ATTEMPTS = "The job uses an attempt. A refusal would end the call, so that all jobs use one."
_NO_LOSSES = "Only leaders of release 0.6 notice a loss. The plan of a recovery says so."
_SELECTS_ALL = "The other fields select all records with a key, and the client filters."
_NO_BODY_CHECK = "Earlier releases never check the bodies of a fetch."

NEEDS_LEVEL_0_3 = {"quorumlog.v1.AppendKeyedRequest.unless", "quorumlog.v1.ReadKeyRequest.query"}
"""The client sends these only to a cluster in which every node refuses unknown fields."""

HARMLESS = {
    "quorumlog.peer.v1.CopiesRequest.committed_from": "The reply confirms no quarantined batch.",
    "quorumlog.v1.ConsumeRequest.skip_body_check": _NO_BODY_CHECK,
    "quorumlog.v1.FetchRequest.skip_body_check": _NO_BODY_CHECK,
    "quorumlog.v1.MetadataRequest.min_partitions": "The client asks a majority of the nodes.",
    "quorumlog.v1.JoinGroupRequest.stop": _USES_ATTEMPTS,
    "quorumlog.v1.JoinGroupRequest.Failure.retry_later": _USES_ATTEMPTS,
    "quorumlog.v1.JoinGroupRequest.Join.partition_window": "The member's window still applies.",
    "quorumlog.v1.PartitionRecovery.quarantined_directory": _OF_THE_PLAN,
    "quorumlog.v1.PartitionRecovery.missing_offsets": _OF_THE_PLAN,
    "quorumlog.v1.PartitionRecovery.first_missing": _OF_THE_PLAN,
    "quorumlog.v1.PartitionRecovery.unused_directories": _OF_THE_PLAN,
    "quorumlog.v1.PartitionRecovery.sets_loss_guard": _OF_THE_PLAN,
    "quorumlog.v1.AppendKeyedRequest.seen_offsets": _NO_LOSSES,
    "quorumlog.v1.ReadKeyRequest.seen_offsets": _NO_LOSSES,
    "quorumlog.v1.ReadKeyRequest.more": "The client sends each of them alone.",
    "quorumlog.v1.FetchRequest.search": "The node returns all records, and the client filters.",
    "quorumlog.v1.FetchSearch.items": "The node returns more records, and the client filters.",
    "quorumlog.v1.Selector.tags": _SELECTS_ALL,
    "quorumlog.v1.Selector.types": _SELECTS_ALL,
    "quorumlog.v1.DescribeTopicRequest.brief": "The response has more, and may take longer.",
    "quorumlog.v1.PartitionRecovery.records_loss": _OF_THE_PLAN,
    "quorumlog.v1.PartitionRecovery.removed_retention_records": _OF_THE_PLAN,
    "quorumlog.v1.AlterTopicRequest.topic_id": _NO_TOPIC_IDS,
    "quorumlog.v1.ConsumeRequest.topic_id": _NO_TOPIC_IDS,
    "quorumlog.v1.DeleteBeforeRequest.topic_id": _NO_TOPIC_IDS,
    "quorumlog.v1.DeleteTopicRequest.topic_id": _NO_TOPIC_IDS,
    "quorumlog.v1.FenceRequest.topic_id": _NO_TOPIC_IDS,
    "quorumlog.v1.FetchRequest.topic_id": _NO_TOPIC_IDS,
    "quorumlog.v1.ForgetCheckpointRequest.topic_id": _NO_TOPIC_IDS,
    "quorumlog.v1.ListOffsetsRequest.topic_id": _NO_TOPIC_IDS,
    "quorumlog.v1.ListOffsetsRequest.more_partitions": "The client asks for each of them alone.",
    "quorumlog.v1.ListOffsetsRequest.records_before": "The client counts offsets instead.",
    "quorumlog.v1.ListOffsetsRequest.count_from": "The client counts offsets instead.",
    "quorumlog.v1.ListOffsetsRequest.producer_id": "The append itself is refused instead.",
    "quorumlog.v1.NotesRequest.more_partitions": "The client asks for each of them alone.",
    "quorumlog.v1.NotesRequest.topic_id": _NO_TOPIC_IDS,
    "quorumlog.v1.ProduceAtRequest.topic_id": _NO_TOPIC_IDS,
    "quorumlog.v1.ProduceRequest.topic_id": _NO_TOPIC_IDS,
    "quorumlog.v1.SetCheckpointRequest.topic_id": _NO_TOPIC_IDS,
    "quorumlog.v1.TransferLeadershipRequest.topic_id": _NO_TOPIC_IDS,
    "quorumlog.v1.ConsumeRequest.methods": _NO_NEW_CODECS,
    "quorumlog.v1.FetchRequest.methods": _NO_NEW_CODECS,
    "quorumlog.v1.ConsumeRequest.filter": _NOT_FILTERED,
    "quorumlog.v1.ConsumeRequest.max_lag_bytes": "The client ends it when its buffer is full.",
    "quorumlog.v1.ConsumeRequest.allowance_bytes": "The client continues with Fetch.",
    "quorumlog.v1.FetchRequest.filter": _NOT_FILTERED,
    "quorumlog.v1.ReadRequest.filter": "It is sent only to ReadFiltered.",
    "quorumlog.v1.FetchRequest.allow_follower": "A follower names the leader, which responds.",
    "quorumlog.v1.FetchRequest.omit_batches": "The response has batches, which nothing reads.",
    "quorumlog.v1.SetCheckpointRequest.consumer_id": "Only a warning depends on it.",
    "quorumlog.v1.SetCheckpointRequest.fencing_token": "It is sent only to SetFencedCheckpoint.",
    "quorumlog.peer.v1.BootstrapProposal.level": "It is set only if all founding nodes know it.",
    "quorumlog.peer.v1.BootstrapQuery.node_id": "The caller waits for the coordinator instead.",
    "quorumlog.peer.v1.IdentifyRequest.node_id": "The response names no unreachable nodes.",
    "quorumlog.peer.v1.Hello.release": "Only later releases refuse a peer for its release.",
    "quorumlog.peer.v1.Hello.callee_id": "Only the advice in a message depends on it.",
    "quorumlog.v1.AppendKeyedRequest.attempt": _NO_EPOCHS,
    "quorumlog.v1.KeyCondition.span": "It comes with a version that no record has.",
    "quorumlog.v1.AppendKeyedGroupRequest.attempt": _NO_EPOCHS,
    "quorumlog.tables.v1.WriteRequest.attempt": _NO_EPOCHS,
    "quorumlog.v1.AlterTopicRequest.force": _ALWAYS_FORCED,
    "quorumlog.v1.DeleteBeforeRequest.force": _ALWAYS_FORCED,
    "quorumlog.v1.DeleteTopicRequest.force": _ALWAYS_FORCED,
    "quorumlog.tables.v1.Record.event_time_ms": "Clients send it only at feature level 0.3.",
    "quorumlog.v1.Record.event_time_ms": "The response lacks keeps_event_times. grpc.md says so.",
    "quorumlog.v1.ListTopicsRequest.usage": _NO_USAGE,
    "quorumlog.v1.DescribeTopicRequest.usage": _NO_USAGE,
    "quorumlog.v1.AssignReplicasRequest.unpinned": "Below level 0.3, nothing is pinned.",
    "quorumlog.v1.ProduceRequest.takes_throttle": "Release 0.2 has no quotas to report.",
    "quorumlog.backup.v1.ReadLogRequest.any_replica": "The backup keeps its previous copy.",
    "quorumlog.v1.ListTopicsRequest.cursor": _ONE_PAGE,
    "quorumlog.permissions.v1.DescribeRequest.after": _ONE_PAGE,
    "quorumlog.permissions.v1.DescribeRequest.every_rule": "Earlier releases leave out no rule.",
}
"""Fields and values of enums that an older node may ignore or never gets, with the reason."""

_WHAT_TO_DO = """
A node of release {release} would ignore {name} in {method}. Choose one:
- The result is still correct, or the field is only sent at a feature level that has no such node:
  add it to HARMLESS in this file, with the reason.
- It is in a call of Admin or Permissions: add it to FIELDS in _released/older_nodes.py. The client
  then raises NodeTooOld instead of sending it to such a node.
- Otherwise send it with a new method, as SetFencedCheckpoint does, and add it to HARMLESS.
"""
_NOT_FOR_THE_CLIENT = (
    "/quorumlog.peer.",
    "/quorumlog.v1.Records/",
    "/quorumlog.v1.GroupService/",
    "/quorumlog.v1.EventService/",
)
_FIRST_STRICT_RELEASE = (0, 3)
_SOURCE = Path(__file__).parents[2] / "src"


@cache
def _methods(release=None) -> dict[str, MethodDescriptor]:
    """All methods of a release, or of this tree. It reads the generated code, because one process
    cannot import that of two releases."""
    root = (source_of(RELEASES[release]) if release else _SOURCE) / "quorumlog"
    package = "protocol" if (root / "protocol").exists() else "api"
    files = {}
    for path in [*root.glob(f"{package}/_pb/*_pb2.py"), *root.glob("tables/_pb/table_pb2.py")]:
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Call) and getattr(node.func, "attr", "") == "AddSerializedFile":
                file = FileDescriptorProto.FromString(ast.literal_eval(node.args[0]))
                files[file.name] = file
    pool, methods = DescriptorPool(), {}
    imports = {name: file.dependency for name, file in files.items()}
    for name in TopologicalSorter(imports).static_order():
        file = pool.AddSerializedFile(files[name].SerializeToString())
        for service in file.services_by_name.values():
            methods |= {f"/{service.full_name}/{each.name}": each for each in service.methods}
    assert methods
    return methods


def _lacking(new: Descriptor, old: Descriptor, above=()) -> Iterator[tuple[str, int]]:
    """The name and number of each field and value of an enum that ``old`` lacks."""
    for field in new.fields:
        known = old.fields_by_number.get(field.number)
        if known is None:
            yield field.full_name, field.number
        elif field.enum_type is not None:
            for value in field.enum_type.values:
                if value.number not in known.enum_type.values_by_number:
                    yield f"{field.enum_type.full_name}.{value.name}", FIRST_HINT
        elif field.message_type not in (None, new, *above):
            yield from _lacking(field.message_type, known.message_type, (new, *above))


def _ignored_by(release) -> Iterator[tuple[str, str, int]]:
    for method, old in _methods(release).items():
        for name, number in _lacking(_methods()[method].input_type, old.input_type):
            yield method, name, number


@pytest.mark.parametrize("release", RELEASES, ids=str)
def test_each_field_that_a_release_lacks_is_harmless_or_not_sent(release):
    for method, name, number in _ignored_by(release):
        is_not_sent = FIELDS.get(name, release) > release and method.startswith(CHECKED_SERVICES)
        if name in FIELDS and release >= _FIRST_STRICT_RELEASE and number < FIRST_HINT:
            continue  # the node must not ignore it, and refuses it in every call
        if name in NEEDS_LEVEL_0_3 and number < FIRST_HINT:
            continue
        text = ".".join(map(str, release))
        if not is_not_sent and name not in HARMLESS:
            pytest.fail(_WHAT_TO_DO.format(release=text, name=name, method=method))
        if not is_not_sent and release >= _FIRST_STRICT_RELEASE and number < FIRST_HINT:
            pytest.fail(f"release {text} would refuse {name}: number it from {FIRST_HINT}")


def test_no_decision_is_about_a_field_that_all_releases_have():
    lacking = {name for release in RELEASES for _, name, _ in _ignored_by(release)}
    assert HARMLESS.keys() - lacking == set()
    assert not HARMLESS.keys() & FIELDS.keys()


@pytest.mark.parametrize("release", RELEASES, ids=str)
def test_the_client_knows_which_calls_a_release_lacks(release):
    for method in _methods():
        if method.startswith("/quorumlog.") and not method.startswith(_NOT_FOR_THE_CLIENT):
            added = release_of_call(method)
            assert (added <= release) == (method in _methods(release)), (
                f"give {method} its release in _released/older_nodes.py"
            )


def test_members_of_groups_ask_for_nothing_that_release_0_2_ignores():
    """These requests are JSON in the table of a group, and its leader ignores unknown members. A
    new one must be harmless, or be written by a request that older nodes refuse."""
    assert keys.Member._fields == ("seat", "topics", "client", "rejoin_ms")
    assert keys.QueueSettings._fields == ("max_attempts", "ordered")
