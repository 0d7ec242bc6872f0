"""CreateTopics: creates topics, each with its own error code in the response.

An admin client gives the number of partitions, the *replication factor* (the number of replicas)
and settings under Kafka's names. -1 asks for the default. In place of the two numbers, it may
assign the brokers of each partition. With ``validate_only``, the request is checked and nothing is
created.

The node makes the *native call*, ``create_topic`` of quorumlog's own client, with the caller's
permissions. The response waits until this node knows the topics, and a short time for their first
leaders, so that the client can use them at once.

``kafka/apis.py`` registers ``API``. Its rule ``CHECKED`` only admits the caller. The handler must
check the permission for each topic itself, because Kafka refuses topics one by one.
"""

from typing import Final

from quorumlog._shared.permissions.rules import DESCRIBE
from quorumlog.client.transport import ADMIN_SERVICE
from quorumlog.errors import InvalidArgument, TopicExists
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.topic_config import TopicConfig
from quorumlog.protocol.workers import machines_of
from quorumlog.server.access.call_rules import STORED, rule_of
from quorumlog.server.admin.topics import creation
from quorumlog.server.kafka import assignments
from quorumlog.server.kafka.call import CHECKED, Api, Call
from quorumlog.server.kafka.errors import Refusal
from quorumlog.server.kafka.settings import changing, shown
from quorumlog.server.kafka.topic_changes import (
    change_each,
    check_name,
    check_partitions,
    until_led,
    until_shown,
)
from quorumlog.server.kafka.topic_ids import topic_uuid
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.kafka.wire.messages.create_topics import (
    CreatableTopic,
    CreatableTopicConfigs,
    CreatableTopicResult,
    CreateTopicsRequest,
    CreateTopicsResponse,
)
from quorumlog.server.metadata.model import check_replica_count

_DEFAULT: Final = -1
_RULE: Final = rule_of(ADMIN_SERVICE + "CreateTopic")
"""The permissions that the native call needs."""


async def _handle(call: Call, request: CreateTopicsRequest) -> CreateTopicsResponse:
    created = {}

    async def create(topic: CreatableTopic) -> None:
        created[topic.name] = await _create(call, topic, request.validate_only)

    outcomes = await change_each(
        call, request.topics, lambda topic: topic.name, create, request.timeout_ms
    )
    if not request.validate_only:
        await until_led(call, created)
    return CreateTopicsResponse(
        topics=[
            created.get(topic.name)
            or CreatableTopicResult(name=topic.name, error_code=code, error_message=message)
            for topic, (code, message) in outcomes
        ]
    )


async def _create(call: Call, topic: CreatableTopic, validate_only: bool) -> CreatableTopicResult:
    """Create one topic, and return what it has got. Raises QuorumlogError.

    The checks come before the native call, because Kafka has an error code for each of them.
    """
    node = call.node
    name = topic.name
    metadata = call.node.broker.metadata
    check_name(name)
    call.check(*_RULE.needs(pb.CreateTopicRequest(name=name)))
    # Programs create their topics at every start, and expect this error whatever they ask for.
    if metadata.has_topic(name):
        raise TopicExists(name)
    assigned = assignments.of_new_topic(call, topic)
    partitions = len(assigned) or topic.num_partitions
    if partitions == _DEFAULT:
        partitions = shown.default_partitions(node)
    check_partitions(partitions)
    wanted = len(assigned[0]) if assigned else _wanted_replicas(call, topic.replication_factor)
    # This only builds the command of the creation, to learn how many replicas the topic gets.
    replicas = creation(node.broker, name, partitions, wanted, {}).create_topic.replicas
    edits = (changing.Edit(config.name, config.value) for config in topic.configs)
    change = changing.change_of(node, TopicConfig(), replicas, {}, edits)
    result = CreatableTopicResult(name=name, error_message=None)
    if not validate_only:
        try:
            await call.client.create_topic(
                name, partitions, wanted, config=change.native, assignments=assigned
            )
        except InvalidArgument as error:  # such as the capacity of the nodes
            raise Refusal(Code.POLICY_VIOLATION, str(error)) from error
        await until_shown(call, name, lambda now: now is not None)
        if metadata.has_topic(name):
            result.topic_id = topic_uuid(metadata.topic_id(name))
    result.num_partitions = partitions
    result.replication_factor = replicas
    # The response shows the settings only to a caller that may describe the topic.
    if call.checked.allows((DESCRIBE, STORED, name)):
        result.configs = [
            CreatableTopicConfigs(
                name=setting.name, value=setting.value, config_source=setting.source
            )
            for setting in shown.of_topic(node, change.config, replicas, change.stored)
        ]
    else:
        result.topic_config_error_code = Code.TOPIC_AUTHORIZATION_FAILED
    return result


def _wanted_replicas(call: Call, factor: int) -> int:
    """Return the number of replicas for the native call. That is 0 for the default, with which a
    topic gets more replicas as nodes join."""
    if factor == _DEFAULT:
        return 0
    if factor < 1:
        raise Refusal(
            Code.INVALID_REPLICATION_FACTOR,
            f"the replication factor must be at least 1, or -1 for the default, not {factor}",
        )
    broker = call.node.broker
    # The workers of one node count once.
    nodes = machines_of([*broker.alive_nodes(), *(node.id for node in broker.metadata.nodes())])
    try:
        check_replica_count(factor, len(nodes))
    except InvalidArgument as error:
        raise Refusal(Code.INVALID_REPLICATION_FACTOR, str(error)) from error
    return factor


API: Final = Api(CreateTopicsRequest, CHECKED, _handle)
