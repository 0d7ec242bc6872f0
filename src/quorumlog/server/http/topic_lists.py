"""Lists topics. ``list_topics`` of a client would convert all partitions without a pause."""

from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.server.http.route import Call


async def all_topics(call: Call, *, usage: bool = False, deleted: bool = False) -> list[pb.Topic]:
    await call.reserve()
    return await call.pages.topics(usage=usage, deleted=deleted)


async def table_names(call: Call) -> list[str]:
    return [topic.name for topic in await all_topics(call) if topic.config.table]
