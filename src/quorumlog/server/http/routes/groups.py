"""Describes, changes and deletes groups, skips records, and lists and takes dead letters."""

from contextlib import aclosing
from typing import Final

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog.client.groups.admin import all_groups
from quorumlog.client.groups.models import GroupInfo, Reset
from quorumlog.client.reports import documents
from quorumlog.server.http.parameters import (
    FORM,
    LIMIT,
    PARTITION_NUMBER,
    START,
    TEXT,
    TOPIC,
    flag,
    integer,
    optional,
    repeated,
    required,
    with_default,
)
from quorumlog.server.http.responses import Page
from quorumlog.server.http.route import Call, route
from quorumlog.server.http.schemas import (
    BOOLEAN,
    DELETED,
    INTEGER,
    RECORD,
    STRING,
    Optional,
    array_of,
    enum,
    extended,
    nullable,
    object_of,
    schema_of,
)
from quorumlog.server.http.topic_lists import table_names

_PATH: Final = "/v1/groups/{group}"
_GROUP: Final = required("group", TEXT, "The name of the consumer group or the queue.")
_TO: Final = required("to", START, "`earliest`, `latest`, an offset or an ISO 8601 time.")
_PARTITIONS: Final = repeated("partitions", PARTITION_NUMBER, "Only these. Default: all.")
_DRY_RUN: Final = flag("dry_run", "Return the new positions, and change nothing.")
_FROM: Final = with_default("from", integer(0), 0, "Begin at this `dead_letter_offset`.")
_SOURCE: Final = optional(
    "source", TEXT, "For a consumer group: the `dead_letter_source` or `next_source` of `from`."
)
_COUNT: Final = optional("count", integer(1), "Only this number of the oldest. Default: all.")
_PARTITION: Final = required("partition", PARTITION_NUMBER, "The partition of the record.")
_OFFSET: Final = required("offset", integer(0), "The offset of the record.")
_ONE_PARTITION: Final = optional("partition", PARTITION_NUMBER, "The partition of `offset`.")
_ONE_OFFSET: Final = optional("offset", integer(0), "Only the record at this offset of the topic.")

_DEAD_LETTER: Final = extended(
    RECORD,
    "DeadLetter",
    attempts=INTEGER,
    reason=STRING,
    dead_letter_offset=INTEGER,
    dead_letter_source=Optional(STRING),
)
_RESET: Final = object_of(
    "ResetResult", group=STRING, topic=STRING, dry_run=BOOLEAN, partitions=schema_of(list[Reset])
)


@route(
    "GET",
    "/v1/groups",
    needs=["Admin/ListTopics", "Tables/ListSharedGroups"],
    returns=array_of(object_of("Group", name=STRING, kind=enum("consumer", "queue"))),
)
async def list_groups(call: Call) -> object:
    """List all consumer groups and queues."""
    return documents.groups_document(await all_groups(call.client._groups, await table_names(call)))


@route(
    "GET",
    _PATH,
    _GROUP,
    needs=["Tables/List", "Log/Fetch"],
    returns=extended(schema_of(GroupInfo), "GroupInfo", lag=INTEGER),
)
async def describe_group(call: Call) -> object:
    """Return the members of a group, and its committed offset and lag in each partition."""
    await call.reserve()
    return documents.group_document(await call.client.group(call[_GROUP]).describe())


@route(
    "DELETE",
    _PATH,
    _GROUP,
    needs=["Tables/Write", "Admin/DeleteTopic", "Tables/DeleteSharedGroup"],
    returns=DELETED,
)
async def delete_group(call: Call) -> object:
    """Delete a group without members, and its committed offsets. Dead-letter topics remain."""
    await call.client.group(call[_GROUP]).delete()
    return {"deleted": call[_GROUP]}


@route(
    "DELETE",
    f"{_PATH}/topics/{{topic}}",
    *(_GROUP, TOPIC),
    needs=["Tables/List", "Tables/Write"],
    returns=object_of("DroppedTopic", group=STRING, dropped=STRING),
)
async def drop_topic(call: Call) -> object:
    """Make a group forget a topic that none of its members reads. The topic remains."""
    await call.client.group(call[_GROUP]).drop_topic(call[TOPIC])
    return {"group": call[_GROUP], "dropped": call[TOPIC]}


@route(
    "POST",
    f"{_PATH}/reset",
    _GROUP,
    members=[TOPIC, _TO, _PARTITIONS, _DRY_RUN],
    needs=["Tables/List", "Tables/Write"],
    returns=_RESET,
)
async def reset_group(call: Call) -> object:
    """Reset the committed offsets of a group without members in a topic."""
    resets = await call.client.group(call[_GROUP]).reset(
        call[TOPIC], call[_TO], partitions=call[_PARTITIONS] or None, dry_run=call[_DRY_RUN]
    )
    return documents.reset_document(call[_GROUP], call[TOPIC], call[_DRY_RUN], resets)


@route(
    "GET",
    f"{_PATH}/dead-letters",
    *(_GROUP, TOPIC, _FROM, _SOURCE, LIMIT, *FORM),
    needs=["Tables/Get", "Tables/List", "Log/Fetch"],
    reads=lambda call: call.client.group(call[_GROUP])._letter_topic(
        call[TOPIC], call[_FROM], call[_SOURCE]
    ),
    returns=object_of(
        "DeadLetterPage",
        dead_letters=array_of(_DEAD_LETTER),
        next=nullable(INTEGER),
        next_source=Optional(STRING),
    ),
)
async def list_dead_letters(call: Call) -> object:
    """Return the dead letters of a group or queue that were not redriven, oldest first."""
    group = call.client.group(call[_GROUP])
    page = Page(call[LIMIT])
    await call.reserve()
    async with aclosing(group._letters(call[TOPIC], call[_FROM], call[_SOURCE])) as letters:
        async for source, letter in letters:
            if page.is_full:
                place = {} if source is None else {"next_source": str(source)}
                return page.as_member("dead_letters", next=letter.offset, **place)
            await defer_if_long(Work.REQUEST)
            document = documents.dead_letter_document(letter, call.member, call.value_member)
            if source is not None:
                document["dead_letter_source"] = str(source)
            page.add(document)
    return page.as_member("dead_letters", next=None)


@route(
    "POST",
    f"{_PATH}/redrive",
    _GROUP,
    members=[TOPIC, _COUNT, _ONE_PARTITION, _ONE_OFFSET],
    needs=["Tables/Get", "Tables/List", "Tables/Write"],
    returns=object_of("Redriven", group=STRING, topic=STRING, redriven=INTEGER),
)
async def redrive(call: Call) -> object:
    """Deliver the dead letters of a group or queue again. Other groups do not get them."""
    redriven = await call.client.group(call[_GROUP]).redrive(
        call[TOPIC], call[_COUNT], partition=call[_ONE_PARTITION], offset=call[_ONE_OFFSET]
    )
    return {"group": call[_GROUP], "topic": call[TOPIC], "redriven": redriven}


@route(
    "POST",
    f"{_PATH}/discard",
    _GROUP,
    members=[TOPIC, _COUNT, _ONE_PARTITION, _ONE_OFFSET],
    needs=["Tables/Get", "Tables/List", "Tables/Write"],
    returns=object_of("Discarded", group=STRING, topic=STRING, discarded=INTEGER),
)
async def discard_dead_letters(call: Call) -> object:
    """Give up the dead letters of a group or queue, so that no redrive delivers them."""
    discarded = await call.client.group(call[_GROUP]).discard_dead_letters(
        call[TOPIC], call[_COUNT], partition=call[_ONE_PARTITION], offset=call[_ONE_OFFSET]
    )
    return {"group": call[_GROUP], "topic": call[TOPIC], "discarded": discarded}


@route(
    "POST",
    f"{_PATH}/skip",
    _GROUP,
    members=[TOPIC, _PARTITION, _OFFSET],
    needs=["Tables/Get", "Tables/List", "Tables/Write"],
    returns=object_of(
        "Skipped", group=STRING, topic=STRING, partition=INTEGER, offset=INTEGER, is_skipped=BOOLEAN
    ),
)
async def skip_record(call: Call) -> object:
    """Give up one unfinished record of a group or queue. It becomes a dead letter."""
    topic, partition, offset = call[TOPIC], call[_PARTITION], call[_OFFSET]
    is_skipped = await call.client.group(call[_GROUP]).skip(topic, partition, offset)
    place = {"topic": topic, "partition": partition, "offset": offset}
    return {"group": call[_GROUP], **place, "is_skipped": is_skipped}
