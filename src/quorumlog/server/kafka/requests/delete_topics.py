"""DeleteTopics: deletes topics by name or by id, each with its own error code in the response.

Admin clients send it. The node makes the native call with the caller's permissions. It responds
when its own copy of the metadata has the deletion, so that the client's next Metadata request does
not show the topic. A deletion by id never deletes a later topic with the same name.
"""

from typing import Final, NamedTuple

from quorumlog._shared.permissions.rules import DELETE, DESCRIBE, TOPIC, resource_of
from quorumlog.errors import PermissionDenied, TopicRecreated, UnknownTopic
from quorumlog.protocol.topic_id import ANY_TOPIC, TopicId
from quorumlog.server.access.call_rules import STORED
from quorumlog.server.access.denials import UNDENIED
from quorumlog.server.admin.metadata_commands import CATCH_UP_TIMEOUT_S
from quorumlog.server.kafka.call import CHECKED, Api, Call
from quorumlog.server.kafka.errors import Refusal
from quorumlog.server.kafka.topic_changes import change_each, managed_topic, until_shown
from quorumlog.server.kafka.topic_ids import is_ahead_of, topic_with_uuid, unknown_id
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.kafka.wire.messages.delete_topics import (
    DeletableTopicResult,
    DeleteTopicsRequest,
    DeleteTopicsResponse,
)
from quorumlog.server.metadata.model import Topic
from quorumlog.server.metadata.proposer import wait_for_metadata

_NO_UUID: Final = bytes(16)


class _Asked(NamedTuple):
    """A topic as the request names it."""

    name: str | None
    uuid: bytes


async def _handle(call: Call, request: DeleteTopicsRequest) -> DeleteTopicsResponse:
    names_by_uuid: dict[bytes, str] = {}

    async def delete(asked: _Asked) -> None:
        if (asked.name is None) == (asked.uuid == _NO_UUID):
            raise Refusal(Code.INVALID_REQUEST, "give either the name or the id of a topic")
        if asked.name is not None:
            call.check((DESCRIBE, UNDENIED, resource_of(TOPIC, asked.name)))  # as in Kafka
            await _delete(call, await managed_topic(call, asked.name, DELETE), ANY_TOPIC)
            return
        topic = await _described_topic(call, asked.uuid)
        names_by_uuid[asked.uuid] = topic.name
        call.check((DELETE, STORED, topic.name))
        try:
            await _delete(call, topic, call.node.broker.metadata.topic_id(topic.name))
        except (UnknownTopic, TopicRecreated) as error:
            raise unknown_id() from error

    # Each version has only one of the two lists.
    topics = [_Asked(name, _NO_UUID) for name in request.topic_names]
    topics += [_Asked(topic.name, topic.topic_id) for topic in request.topics]
    outcomes = await change_each(call, topics, tuple, delete, request.timeout_ms)
    return DeleteTopicsResponse(
        responses=[
            DeletableTopicResult(
                name=names_by_uuid.get(asked.uuid) if asked.name is None else asked.name,
                topic_id=asked.uuid,
                error_code=code,
                error_message=message,
            )
            for asked, (code, message) in outcomes
        ]
    )


async def _described_topic(call: Call, uuid: bytes) -> Topic:
    """Return the topic with this id, if the caller may know its name."""
    metadata = call.node.broker.metadata
    # The topic may have been created through another node just now.
    await wait_for_metadata(metadata, lambda: not is_ahead_of(metadata, uuid), CATCH_UP_TIMEOUT_S)
    topic = topic_with_uuid(metadata, uuid)
    try:
        call.check((DESCRIBE, STORED, topic.name))
    except PermissionDenied as error:
        message = "the caller needs the permission to delete the topic with this id"
        raise Refusal(Code.TOPIC_AUTHORIZATION_FAILED, message) from error
    return topic


async def _delete(call: Call, deleted: Topic, topic_id: TopicId) -> None:
    def is_gone(topic: Topic | None) -> bool:
        # Another client may create the name again at once. That topic has new Raft groups.
        return not topic or topic.partitions[0].group != deleted.partitions[0].group

    await call.client._delete_topic(deleted.name, force=False, only=topic_id)
    await until_shown(call, deleted.name, is_gone)


API: Final = Api(DeleteTopicsRequest, CHECKED, _handle)
