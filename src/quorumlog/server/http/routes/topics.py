"""The routes that create, describe, change and delete topics, and bring deleted ones back.

Each makes a call of the caller's client. A topic can have thousands of partitions, so they are
encoded one by one, with pauses for the other tasks of the node.
"""

from dataclasses import fields
from datetime import UTC, datetime
from typing import Any, Final

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog.client.models import RatesInfo, TopicInfo, rates_info, topic_info
from quorumlog.client.reports.documents import Document
from quorumlog.client.reports.exact_offsets import with_exact_offsets
from quorumlog.client.reports.topic_consumers import TopicConsumers, consumers_of
from quorumlog.client.reports.topic_deletion import TopicDeletion
from quorumlog.errors import InvalidArgument
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.names import is_internal_table
from quorumlog.protocol.topic_config import TopicConfig
from quorumlog.protocol.topic_id import TopicId, text_of
from quorumlog.server.http.limits import MAX_READ_PARTITIONS
from quorumlog.server.http.parameters import FLAG, NAME, TEXT, TOPIC, Kind, flag, integer, optional
from quorumlog.server.http.responses import Page, json_response
from quorumlog.server.http.route import Call, route
from quorumlog.server.http.schemas import (
    BOOLEAN,
    DELETED,
    INTEGER,
    STRING,
    array_of,
    enum,
    extended,
    nullable,
    object_of,
    schema_of,
)
from quorumlog.server.http.topic_lists import all_topics
from quorumlog.server.metadata.model import MAX_PARTITIONS_PER_TOPIC

_PATH: Final = "/v1/topics/{topic}"
_INFO: Final = schema_of(TopicInfo)
_SUMMARY: Final = object_of(
    "TopicSummary",
    name=STRING,
    id=STRING,
    kind=enum("topic", "keyed", "table", "internal"),
    partitions=INTEGER,
    replicas=INTEGER,
    partitions_without_leader=INTEGER,
    config=schema_of(TopicConfig),
    size_bytes=nullable(INTEGER),
    object_bytes=nullable(INTEGER),
    rates=nullable(schema_of(RatesInfo)),
    kept_until_ms=nullable(INTEGER),
    warnings=array_of(STRING),
)
_DELETION: Final = extended(
    DELETED, "DeletedTopic", is_kept=nullable(BOOLEAN), kept_until_ms=nullable(INTEGER), note=STRING
)
_DELETED_PATH: Final = "/v1/deleted-topics/{topic}"

_IF_NOT_EXISTS: Final = flag(
    "if_not_exists", "If the topic exists, return it unchanged, unless it contradicts the body."
)
_USAGE: Final = flag(
    "usage", "Ask all nodes for the leaders, sizes and `rates`, for two seconds at most."
)
_ID: Final = optional("id", TEXT, "Chooses among the deleted topics with this name.")
_NEW_NAME: Final = optional("new_name", NAME, "Give the topic this name, if its own is taken.")
_FORCE: Final = flag("force", "Also make a change that is refused because it can lose data.")
_PARTITIONS: Final = optional("partitions", integer(1, MAX_PARTITIONS_PER_TOPIC), "Their number.")
_REPLICAS: Final = optional("replicas", integer(1, 1000), "Their number for each partition.")
_KINDS: Final[dict[object, Kind[Any]]] = {str: TEXT, int: integer(-1), bool: FLAG}
_SETTINGS: Final = {
    field.name: optional(f"config.{field.name}", _KINDS[field.type], "A setting of topics.")
    for field in fields(TopicConfig)
}
"""A member of the body for each field of ``TopicConfig``, so that a new setting needs nothing here.
"""
_MEMBERS: Final = _PARTITIONS, _REPLICAS, *_SETTINGS.values()


@route("GET", "/v1/topics", _USAGE, needs=["Admin/ListTopics"], returns=array_of(_INFO))
async def list_topics(call: Call) -> object:
    """List all topics and tables with their partitions."""
    page = Page()
    for topic in await all_topics(call, usage=call[_USAGE]):
        await defer_if_long(Work.REQUEST)
        page.add_encoded(await _encoded(call, topic_info(topic)))
    return page.as_array()


@route("GET", "/v1/topic-summaries", _USAGE, needs=["Admin/ListTopics"], returns=array_of(_SUMMARY))
async def list_topic_summaries(call: Call) -> object:
    """List all topics and tables without their partitions.

    Without `usage`, `partitions_without_leader` counts only those with a replica on this node.
    """
    return await _summaries(call, await all_topics(call, usage=call[_USAGE]))


async def _summaries(call: Call, topics: list[pb.Topic]) -> object:
    page = Page()
    for topic in topics:
        await defer_if_long(Work.REQUEST)
        page.add(_summary(topic))
    return page.as_array()


def _summary(topic: pb.Topic) -> Document:
    config = TopicConfig()._changed_by(topic.config)
    if config.table:
        kind = "internal" if is_internal_table(topic.name) else "table"
    else:
        kind = "keyed" if config.key_index else "topic"
    return {
        "name": topic.name,
        "id": text_of(TopicId(topic.id)),
        "kind": kind,
        "partitions": len(topic.partitions),
        "replicas": topic.replicas,
        "partitions_without_leader": sum(not partition.leader for partition in topic.partitions),
        "config": config,
        "size_bytes": topic.size_bytes if topic.HasField("size_bytes") else None,
        "object_bytes": topic.object_bytes if topic.HasField("size_bytes") else None,
        "rates": rates_info(topic.rates),
        "kept_until_ms": topic.kept_until_ms or None,
        "warnings": list(topic.warnings),
    }


async def _encoded(call: Call, topic: TopicInfo) -> bytes:
    """Return the JSON of a topic, with pauses between its partitions."""
    partitions = Page()
    for partition in topic.partitions:
        await defer_if_long(Work.REQUEST)
        partitions.add(partition)
    names = (field.name for field in fields(topic) if field.name != "partitions")
    return partitions.encode_in("partitions", {name: getattr(topic, name) for name in names})


@route("GET", _PATH, TOPIC, _USAGE, needs=["Admin/DescribeTopic"], returns=_INFO)
async def describe_topic(call: Call) -> object:
    """Return the partitions of a topic: leaders, replicas and offsets.

    With more than 256 partitions, only the offsets that one node leads are `exact`.
    """
    await call.reserve()
    topic = await call.client.describe_topic(call[TOPIC], usage=call[_USAGE])
    if len(topic.partitions) <= MAX_READ_PARTITIONS:
        topic = await with_exact_offsets(call.client, topic)
    return json_response(await _encoded(call, topic))


@route(
    "GET",
    f"{_PATH}/consumers",
    TOPIC,
    needs=["Log/GetNotes", "Log/ListOffsets"],
    returns=schema_of(TopicConsumers),
)
async def list_consumers(call: Call) -> object:
    """List a topic's checkpoints, and its groups and queues that the caller may read, with their
    lag."""
    await call.reserve()
    layout = await call.identify(call[TOPIC])
    return await consumers_of(call.client, call[TOPIC], text_of(layout.id))


@route(
    "PUT",
    _PATH,
    TOPIC,
    _IF_NOT_EXISTS,
    members=_MEMBERS,
    needs=["Admin/CreateTopic"],
    returns=_INFO,
)
async def create_topic(call: Call) -> object:
    """Create a topic."""
    topic = await call.client.create_topic(
        call[TOPIC],
        call[_PARTITIONS] or 1,
        call[_REPLICAS] or 0,
        exist_ok=call[_IF_NOT_EXISTS],
        config=_config(call),
    )
    return json_response(await _encoded(call, topic))


@route("PATCH", _PATH, TOPIC, _FORCE, members=_MEMBERS, needs=["Admin/AlterTopic"], returns=_INFO)
async def alter_topic(call: Call) -> object:
    """Change the settings of a topic, its number of partitions or of replicas."""
    if all(call[member] is None for member in _MEMBERS):
        raise InvalidArgument(
            "nothing to change: the body must have partitions, replicas or config"
        )
    topic = await call.client.alter_topic(
        call[TOPIC],
        call[_PARTITIONS],
        replicas=call[_REPLICAS],
        config=_config(call),
        force=call[_FORCE],
    )
    return json_response(await _encoded(call, topic))


def _config(call: Call) -> dict[str, Any]:
    return {name: call[setting] for name, setting in _SETTINGS.items() if call[setting] is not None}


@route("DELETE", _PATH, TOPIC, _FORCE, needs=["Admin/DeleteTopic"], returns=_DELETION)
async def delete_topic(call: Call) -> object:
    """Delete a topic or a table, and all of its records. A topic stays on the disks for
    the cluster's `keep_deleted_s`, or until it is purged.

    `is_kept` says whether `POST /v1/deleted-topics/{topic}/undelete` can undelete it, until
    `kept_until_ms`. It is null if that is not known, or if a full disk may purge the topic at once.
    `note` says the same for people, with the reason.
    """
    response = await call.pages.delete_topic(call[TOPIC], force=call[_FORCE])
    return TopicDeletion(call[TOPIC], response).document(_utc_text)


def _utc_text(time_ms: int) -> str:
    return datetime.fromtimestamp(time_ms / 1000, UTC).isoformat(timespec="seconds")


@route("GET", "/v1/deleted-topics", needs=["Admin/ListTopics"], returns=array_of(_SUMMARY))
async def list_deleted_topics(call: Call) -> object:
    """List the deleted topics that can be undeleted."""
    return await _summaries(call, await all_topics(call, deleted=True))


@route(
    "POST",
    f"{_DELETED_PATH}/undelete",
    TOPIC,
    members=[_ID, _NEW_NAME],
    needs=["Admin/UndeleteTopic"],
    returns=_INFO,
)
async def undelete_topic(call: Call) -> object:
    """Undelete a topic with its records. Without `id`, the one deleted last."""
    topic = await call.client.undelete_topic(
        call[TOPIC], topic_id=call[_ID], new_name=call[_NEW_NAME]
    )
    return json_response(await _encoded(call, topic))


@route(
    "DELETE",
    _DELETED_PATH,
    *(TOPIC, _ID),
    needs=["Admin/PurgeTopic"],
    returns=object_of("Purged", purged=STRING),
)
async def purge_topic(call: Call) -> object:
    """Delete the records of a deleted topic permanently. Without `id`, of all with this name."""
    await call.client.purge_topic(call[TOPIC], topic_id=call[_ID])
    return {"purged": call[TOPIC]}
