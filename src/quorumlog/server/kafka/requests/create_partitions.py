"""CreatePartitions: raises the number of partitions of topics.

An admin client names the new total for each topic, and not the number to add. It may assign the
brokers of the new partitions. With ``validate_only``, the request is checked and nothing changes.

The response waits until this node knows the new partitions, and a short time for their first
leaders. So the client's next Metadata request shows them.
"""

from typing import Final

from quorumlog._shared.permissions.rules import ALTER
from quorumlog.errors import InvalidArgument, UnsafeChange
from quorumlog.protocol.topic_config import COMPACT
from quorumlog.server.admin.topic_guard import HOW_TO_FORCE, check_growth
from quorumlog.server.kafka import assignments
from quorumlog.server.kafka.call import CHECKED, Api, Call
from quorumlog.server.kafka.errors import Refusal
from quorumlog.server.kafka.topic_changes import (
    change_each,
    check_partitions,
    managed_topic,
    until_led,
    until_shown,
)
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.kafka.wire.messages.create_partitions import (
    CreatePartitionsRequest,
    CreatePartitionsResponse,
    CreatePartitionsTopic,
    CreatePartitionsTopicResult,
)
from quorumlog.server.metadata.model import Topic


async def _handle(call: Call, request: CreatePartitionsRequest) -> CreatePartitionsResponse:
    outcomes = await change_each(
        call,
        request.topics,
        lambda topic: topic.name,
        lambda topic: _grow(call, topic, request.validate_only),
        request.timeout_ms,
    )
    if not request.validate_only:
        grown = [topic.name for topic, outcome in outcomes if outcome.code == Code.NONE]
        await until_led(call, grown)
    return CreatePartitionsResponse(
        results=[
            CreatePartitionsTopicResult(name=topic.name, error_code=code, error_message=message)
            for topic, (code, message) in outcomes
        ]
    )


async def _grow(call: Call, wanted: CreatePartitionsTopic, validate_only: bool) -> None:
    """Grow one topic. ``change_each`` turns an error into the code of this topic in the response,
    and continues with the next one."""
    topic = await managed_topic(call, wanted.name, ALTER)
    count = wanted.count
    check_partitions(count)
    if count <= len(topic.partitions):
        raise Refusal(
            Code.INVALID_PARTITIONS,
            f"partitions can only be added: ask for more than {len(topic.partitions)}, not {count}",
        )
    assigned = assignments.of_added_partitions(call, topic, wanted)
    force = _is_compacted_by_kafka(topic)
    if not force:
        _check_growth(topic, count)
    if validate_only:
        return
    try:
        await call.client.alter_topic(topic.name, count, force=force, assignments=assigned)
    except InvalidArgument as error:
        raise Refusal(Code.INVALID_PARTITIONS, str(error)) from error
    # `now` is None if the topic was deleted meanwhile, and then there is nothing to wait for.
    await until_shown(call, topic.name, lambda now: not now or len(now.partitions) >= count)


def _is_compacted_by_kafka(topic: Topic) -> bool:
    """Whether a Kafka client has made ``topic`` compacted, and nothing here looks up its keys.

    Such a topic grows as it would in Kafka. The request has no way to force a change, and
    MirrorMaker copies none of a task's topics while a partition is missing.
    """
    policy = topic.kafka_settings.get("cleanup.policy", "")
    return topic.config.cleanup == COMPACT and COMPACT in policy and not topic.config.key_index


def _check_growth(topic: Topic, count: int) -> None:
    """As the native check, with advice that the user of a Kafka tool can follow."""
    try:
        check_growth(topic)
    except UnsafeChange as error:
        harm = str(error).removesuffix(HOW_TO_FORCE)
        command = f"quorumlog topic alter --partitions {count} --force -- {topic.name}"
        raise UnsafeChange(f"{harm}To add them nevertheless, run `{command}`") from error


API: Final = Api(CreatePartitionsRequest, CHECKED, _handle)
"""``CHECKED``: the handler checks the caller's permissions itself."""
