"""What the requests that change topics have in common.

CreateTopics, DeleteTopics, CreatePartitions and the two requests that alter settings each name
several topics, and get an error code for each. A change has three steps:

1. The node checks it, so that each mistake gets the code that Kafka has for it.
2. The node makes it with ``call.client``, a quorumlog client that has the credentials of the
   caller. That client may send it to another node.
3. The node waits until its own metadata shows it, because the caller will ask here next.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Hashable, Iterable, Sequence
from contextlib import suppress
from dataclasses import asdict
from typing import Final, NamedTuple, TypeVar

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._shared.permissions.rules import ALTER_CONFIGS, CLUSTER, MANAGE
from quorumlog.errors import (
    Conflict,
    InvalidArgument,
    PermissionDenied,
    QuorumlogError,
    TimedOut,
    Unavailable,
)
from quorumlog.protocol.names import check_topic_name
from quorumlog.protocol.topic_config import kafka_edits_between
from quorumlog.server.access.call_rules import STORED
from quorumlog.server.admin.metadata_commands import CATCH_UP_TIMEOUT_S, apply_command
from quorumlog.server.admin.topic_guard import HOW_TO_FORCE
from quorumlog.server.kafka.call import CALL_TIMEOUT_S, Call
from quorumlog.server.kafka.cluster import CannotVouch
from quorumlog.server.kafka.errors import Refusal
from quorumlog.server.kafka.settings import of_groups
from quorumlog.server.kafka.settings.changing import Change, Edit, Operation, change_of
from quorumlog.server.kafka.settings.shown import Resource
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.server.metadata.model import Topic, check_partition_count
from quorumlog.server.metadata.proposer import wait_for_metadata

T = TypeVar("T")

_MAX_MESSAGE_CHARACTERS: Final = 1000
_ATTEMPTS: Final = 20
"""How often a change of settings is computed, if other changes of the topic overtake it."""
_FORCE: Final = "To do it nevertheless, use the command `quorumlog topic` with --force"


class Outcome(NamedTuple):
    """The result of one change, as a response has it. The default is success."""

    code: Code = Code.NONE
    message: str | None = None


def outcome_of(call: Call, error: QuorumlogError) -> Outcome:
    """Count ``error``, and return its code, with a message whose advice fits a user of Kafka's
    tools."""
    code = call.failed(error)
    if isinstance(error, Unavailable):
        code = Code.REQUEST_TIMED_OUT  # no other node would do better
    message = str(error).replace(HOW_TO_FORCE, _FORCE)
    return Outcome(code, message[:_MAX_MESSAGE_CHARACTERS])


async def change_each(
    call: Call,
    items: Sequence[T],
    key_of: Callable[[T], Hashable],
    change: Callable[[T], Awaitable[None]],
    timeout_ms: int = 0,
) -> list[tuple[T, Outcome]]:
    """Make one change after the other, and return one outcome for each key.

    ``key_of`` identifies what an item changes. Items with the same key are all refused. The time
    limit is ``timeout_ms``, but at least ``CALL_TIMEOUT_S``. A change that has begun is not
    cancelled at the time limit, so that its outcome is known.
    """
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + max(timeout_ms / 1000, CALL_TIMEOUT_S)
    counts = Counter(map(key_of, items))
    outcomes = []
    for item in items:
        await defer_if_long(Work.REQUEST)
        count = counts.pop(key_of(item), 0)
        if not count:
            continue  # an earlier item with this key has the outcome
        try:
            if count > 1:
                raise Refusal(Code.INVALID_REQUEST, f"the request names this {count} times")
            if loop.time() > deadline_s:
                raise TimedOut("the changes before this one took all the time: send it again")
            await change(item)
            outcomes.append((item, Outcome()))
        except QuorumlogError as error:
            outcomes.append((item, outcome_of(call, error)))
    return outcomes


def check_name(name: str) -> None:
    try:
        check_topic_name(name)
    except InvalidArgument as error:
        raise Refusal(Code.INVALID_TOPIC_EXCEPTION, str(error)) from error


def check_partitions(count: int) -> None:
    try:
        check_partition_count(count)
    except InvalidArgument as error:
        raise Refusal(Code.INVALID_PARTITIONS, str(error)) from error


async def managed_topic(call: Call, name: str, operation: str) -> Topic:
    """Return a topic on which the caller may do ``operation``, with the changes made through other
    nodes.

    This node's copy of the metadata may be behind. A change that was checked against an older
    cleanup policy could set a retention limit on a topic that must keep every key.
    """
    check_name(name)
    # Checked first, so that a caller without the permission adds nothing to the metadata's log.
    # STORED means the topic or the table that has this name now.
    call.check((operation, STORED, name))
    # An empty change goes through the log of the metadata, behind all earlier changes.
    no_change = metadata_pb2.Command(alter_topic=metadata_pb2.AlterTopic(name=name))
    await apply_command(call.node.broker, no_change)
    return call.topic(operation, name)


async def until_shown(call: Call, name: str, shows: Callable[[Topic | None], bool]) -> None:
    """Wait for this node to apply a change, which the client may have made through another one."""
    metadata = call.node.broker.metadata
    await wait_for_metadata(
        metadata,
        lambda: shows(metadata.topic(name) if metadata.has_topic(name) else None),
        CATCH_UP_TIMEOUT_S,
    )


async def until_led(call: Call, names: Iterable[str]) -> None:
    """Wait a short time for the first leaders of new partitions.

    In Kafka, a partition has a leader from the start. librdkafka remembers that a partition has
    none, and then fails administrative calls without asking again. ``cluster.view`` does the
    waiting, and its result is not needed.
    """
    metadata = call.node.broker.metadata
    topics = [metadata.topic(name) for name in names if metadata.has_topic(name)]
    # CannotVouch means that this node may know less about the cluster than others.
    with suppress(CannotVouch):  # the change is made nevertheless
        await call.node.cluster.view(
            [partition for topic in topics for partition in topic.partitions]
        )


async def alter_settings(
    call: Call,
    resource_type: int,
    name: str,
    edits: Iterable[Edit],
    *,
    validate_only: bool,
    resets_others: bool = False,
) -> None:
    """Change the settings of one topic or group. With ``resets_others``, those that ``edits`` do
    not name get their defaults."""
    edits = list(edits)
    others = [edit for edit in edits if edit.operation != Operation.DELETE]
    if any(edit.value is None for edit in others):
        raise Refusal(Code.INVALID_REQUEST, "a setting has no value: give it one, or delete it")
    if resource_type == Resource.BROKER and not others:
        # Tools delete the throttles after a reassignment. A node has no setting to delete.
        try:
            call.check((MANAGE, CLUSTER, ""))
        except PermissionDenied as error:
            raise Refusal(Code.CLUSTER_AUTHORIZATION_FAILED, str(error)) from error
        return
    if resource_type == Resource.GROUP:
        return await of_groups.alter(
            call, name, edits, validate_only=validate_only, resets_others=resets_others
        )
    if resource_type != Resource.TOPIC:
        raise Refusal(
            Code.INVALID_REQUEST,
            "only the settings of topics and groups can be changed: a node gets its settings when "
            "it starts",
        )
    for _ in range(_ATTEMPTS):
        topic = await managed_topic(call, name, ALTER_CONFIGS)
        change = change_of(
            call.node,
            topic.config,
            topic.replicas,
            topic.kafka_settings,
            edits,
            resets_others=resets_others,
        )
        with suppress(Conflict):
            if not validate_only:
                await _make(call, topic, change)
            return
    raise TimedOut(f"other requests keep changing the settings of {name!r}: send this one again")


async def _make(call: Call, topic: Topic, change: Change) -> None:
    """Make a ``change`` that was computed from ``topic``. Raises Conflict if that is outdated.

    The meaning of a setting depends on others. Without the condition, a new ``retention.ms`` and a
    concurrent ``cleanup.policy=compact`` would give a compacted topic a limit that deletes keys.
    """
    texts = kafka_edits_between({}, topic.kafka_settings)
    expected = asdict(topic.config) | {"kafka_settings": texts}
    del expected["loss_guard"]  # a recovery may change it, and no setting depends on it
    try:
        await call.client._alter_topic_from(topic.name, expected, change.native)
    except InvalidArgument as error:
        raise Refusal(Code.INVALID_CONFIG, str(error)) from error
    await until_shown(call, topic.name, lambda now: now is None or change.is_made_in(now))
