"""What a request needs of the node that gets it (docs/design/compatibility.md).

Every node refuses a call that it lacks. But nodes before release 0.3 drop a field that they do not
know, and carry out the rest. So the client asks a node for its release before it sends such a
field. ``tests/upgrade/test_new_fields.py`` fails if a call or a field is missing here.

The gRPC transport calls :func:`need_of` before each attempt of a call of ``CHECKED_SERVICES``, and
:func:`lacks_call` when a node answers UNIMPLEMENTED. The fields of other services are not checked:
an option that they must not lose needs a method of its own, or a feature level.
"""

from collections.abc import Iterator, Mapping
from copy import deepcopy
from dataclasses import asdict, dataclass
from typing import Any, Final, cast

from google.protobuf.message import Message

from quorumlog.client.transport import (
    ADMIN_SERVICE,
    BACKUPS_SERVICE,
    LOG_SERVICE,
    PERMISSIONS_SERVICE,
    QUOTAS_SERVICE,
    TABLES_SERVICE,
)
from quorumlog.errors import NodeTooOld
from quorumlog.protocol.releases import Level, level_text, release_of
from quorumlog.protocol.topic_config import SETTINGS_BY_LEVEL, TopicConfig

_RELEASED_CALLS: Final = {
    ((0, 1), ADMIN_SERVICE): (
        "AddVoter AlterCluster AlterTopic AssignReplicas CreateTopic DeleteBefore DeleteTopic"
        " DescribeTopic DrainNode GetMetadata ListTopics RemoveNode Status TransferLeadership"
    ),
    ((0, 1), LOG_SERVICE): (
        "Consume Fence Fetch ForgetCheckpoint GetNotes InitProducer ListOffsets Produce "
        "ProduceAt ProduceStream SetCheckpoint"
    ),
    ((0, 2), ADMIN_SERVICE): ("CanStop"),
    ((0, 2), LOG_SERVICE): (
        "AppendKeyed AppendKeyedGroup ListKeys ReadKey SetFencedCheckpoint Tail TruncateKey"
    ),
    ((0, 2), PERMISSIONS_SERVICE): (
        "AddRules AwaitChange CreateToken Decide Describe RemoveRules RevokeToken SetEnabled "
        "SetSubjectRules WhoAmI"
    ),
    ((0, 2), TABLES_SERVICE): (
        "Deliver Get GetStream History List ListLocks ReadLock Receive Settle Watch Write "
        "WriteStream"
    ),
    ((0, 3), ADMIN_SERVICE): "PlanBalance PurgeTopic RaiseFeatureLevel UndeleteTopic",
    ((0, 3), BACKUPS_SERVICE): (
        "ActivateTopic DescribeCluster NoteBackup ReadLog StageTopic WriteLog"
    ),
    ((0, 3), LOG_SERVICE): "AppendKeyedGroupStream AppendKeyedStream ConsumeSelected ReadKeyStream",
    ((0, 3), QUOTAS_SERVICE): "DeleteQuota ListClients ListQuotas NodeClients NodeUse SetQuota",
    ((0, 3), TABLES_SERVICE): "Seal",
    ((0, 4), ADMIN_SERVICE): "CheckObjects",
    ((0, 4), BACKUPS_SERVICE): "ListObjects ReadObject WriteObject",
    ((0, 4), TABLES_SERVICE): (
        "ConfirmTransaction CreateSharedGroup DeleteSharedGroup EndTransactions FindTransactions "
        "ListSharedGroups MoveSharedGroup"
    ),
    ((0, 5), ADMIN_SERVICE): "RecoverPartitions",
    ((0, 5), TABLES_SERVICE): "AbortTransaction ListTransactions",
    ((0, 8), ADMIN_SERVICE): "AcceptLoss GetScavengeProgress Scavenge Scrub",
    ((0, 8), LOG_SERVICE): "GetRecord",
    ((0, 8), TABLES_SERVICE): "AlterQueue",
}
"""The calls that each release has added. All others are of ``_NEXT_RELEASE``."""
_NEXT_RELEASE: Final = (0, 9)

CHECKED_SERVICES: Final = (ADMIN_SERVICE, PERMISSIONS_SERVICE)
"""Their calls are rare, so that a further round trip does no harm, and no node forwards them."""

_TOPIC_CONFIG: Final = "quorumlog.v1.TopicConfig."
_ALTER_CLUSTER: Final = "quorumlog.v1.AlterClusterRequest."

FIELDS: Final[Mapping[str, Level]] = {
    **{
        _TOPIC_CONFIG + name: release
        for release, names in SETTINGS_BY_LEVEL.items()
        for name in names.split()
        if release > (0, 1)
    },
    _ALTER_CLUSTER + "metadata_voters": (0, 2),
    _ALTER_CLUSTER + "balance": (0, 3),
    _ALTER_CLUSTER + "keep_deleted_s": (0, 3),
    _ALTER_CLUSTER + "expire_groups_after_s": (0, 4),
    "quorumlog.v1.ListTopicsRequest.deleted": (0, 3),
    "quorumlog.v1.CreateTopicRequest.assignments": (0, 4),
    "quorumlog.v1.AlterTopicRequest.assignments": (0, 4),
    "quorumlog.v1.AlterTopicRequest.expected": (0, 4),
    "quorumlog.permissions.v1.CreateTokenRequest.verifier": (0, 4),
    "quorumlog.v1.ReadEventsRequest.correlation_id": (0, 7),
    "quorumlog.v1.Event.tags": (0, 8),
    "quorumlog.v1.ReadEventsRequest.query": (0, 8),
    "quorumlog.v1.AppendEventsRequest.use_event_streams": (0, 8),
    "quorumlog.v1.AppendEventsRequest.expected_versions": (0, 8),
    "quorumlog.v1.AppendEventsRequest.unless": (0, 8),
    "quorumlog.v1.AppendEventsRequest.after_read": (0, 8),
    "quorumlog.v1.AppendEventsRequest.after_position": (0, 8),
}
"""The fields of ``CHECKED_SERVICES`` that a node must not ignore, and the release of each."""

_DEFAULTS: Final = {
    **{_TOPIC_CONFIG + name: value for name, value in asdict(TopicConfig()).items()},
    _ALTER_CLUSTER + "metadata_voters": 0,
    _ALTER_CLUSTER + "balance": False,
    _ALTER_CLUSTER + "keep_deleted_s": 0,
}
"""Programs may pass all settings. A release without a setting behaves as with its default."""
_FIRST_STRICT_RELEASE: Final = (0, 3)


@dataclass(frozen=True, slots=True)
class Need:
    """The oldest release that a request can be sent to.

    Attributes:
        feature: the option or the call that needs it, as the error names it.
    """

    feature: str
    release: Level

    def check(self, address: str, version: str) -> None:
        """Raise NodeTooOld unless the node at ``address``, which runs ``version``, has it."""
        if (release := release_of(version)) < self.release:
            raise self.refusal(address, f"release {level_text(release)}")

    def refusal(self, address: str, runs: str) -> NodeTooOld:
        return NodeTooOld(
            f"{self.feature} needs release {level_text(self.release)} or later, but the node at "
            f"{address} runs {runs}: upgrade the nodes of the cluster first"
        )


def need_of(request: Message) -> Need | None:
    """Return the newest of the ``FIELDS`` that ``request`` uses, or None if it uses none."""
    return max(_needs_in(request), key=lambda need: need.release, default=None)


def has_new_default(request: Message) -> bool:
    """Whether ``request`` sets a newer topic setting to its default. That is no need, but a node
    without the setting would refuse the field."""
    return bool(_defaults_after(request, _FIRST_STRICT_RELEASE))


def without_new_default(request: Message, version: str) -> Message:
    """Return ``request``, for which :func:`has_new_default` holds, for a node of ``version``."""
    changed: Any = deepcopy(request)
    for name in _defaults_after(request, release_of(version)):
        changed.config.ClearField(name)
    return cast(Message, changed)


def _defaults_after(request: Message, release: Level) -> list[str]:
    """The topic settings in ``request`` that are newer than ``release`` and have their defaults."""
    config = getattr(request, "config", None)
    if config is None:
        return []
    return [
        field.name
        for field, value in config.ListFields()
        if FIELDS.get(field.full_name, release) > release
        and value == _DEFAULTS.get(field.full_name)
    ]


def release_of_call(method: str) -> Level:
    """Return the release that has added ``method``, which is ``/package.Service/Name``."""
    for (release, service), names in _RELEASED_CALLS.items():
        if method.removeprefix(service) in names.split():
            return release
    return _NEXT_RELEASE


def lacks_call(address: str, method: str) -> NodeTooOld | None:
    """Return the error for a node without ``method``, or None if all releases have that."""
    service, _, name = method.rpartition("/")
    if (release := release_of_call(method)) == (0, 1):
        return None
    call = f"the call {service.rpartition('.')[2]}/{name}"
    return Need(call, release).refusal(address, "an older release")


def _needs_in(message: Message) -> Iterator[Need]:
    """Yield a need for each of ``FIELDS`` that is set in ``message``, or in a message inside it."""
    for field, value in message.ListFields():
        if field.full_name in FIELDS and value != _DEFAULTS.get(field.full_name):
            yield Need(f"the option `{field.name}`", FIELDS[field.full_name])
        if field.message_type is not None and not field.message_type.GetOptions().map_entry:
            for each in [value] if isinstance(value, Message) else value:
                yield from _needs_in(each)
