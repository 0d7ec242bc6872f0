"""Lists topics. ``list_topics`` of a client would convert all partitions without a pause."""

from quorumlog.client.admin import topic_messages
from quorumlog.http.limits import CALL_TIMEOUT_S
from quorumlog.http.route import Call
from quorumlog.protocol._pb import quorumlog_pb2 as pb


async def all_topics(call: Call) -> list[pb.Topic]:
    await call.reserve()
    return await topic_messages(call.client.reader_services.nodes, CALL_TIMEOUT_S)


async def table_names(call: Call) -> list[str]:
    return [each.name for each in await all_topics(call) if each.config.table]
