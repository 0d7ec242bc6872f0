"""ListTransactions: the transactional ids that the caller may describe, with their states.

An admin client asks every broker, and joins the lists. The coordinator has all ids, and the other
nodes list none. The filter of version 2 is not offered: its regular expression could keep a node
busy for any time. Packed ids are omitted (``transactions/packs.py``).
"""

from typing import Final

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._shared.permissions.rules import DESCRIBE, TRANSACTIONAL_ID
from quorumlog.errors import NotLeader, QuorumlogError, UnknownTopic
from quorumlog.server.kafka.call import CHECKED, Api, Call
from quorumlog.server.kafka.transactions.shown import STATES, shown
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.kafka.wire.messages.list_transactions import (
    ListTransactionsRequest,
    ListTransactionsResponse,
    TransactionState,
)


async def _handle(call: Call, request: ListTransactionsRequest) -> ListTransactionsResponse:
    states, producer_ids = set(request.state_filters), set(request.producer_id_filters)
    response = ListTransactionsResponse(unknown_state_filters=sorted(states - STATES))
    try:
        table = await call.node.transactions.coordinator().led()
    except UnknownTopic:
        return response
    except NotLeader as error:
        if error.leader is None:
            raise  # during an election, all lists would be empty
        return response
    now_ms = call.node.broker.cluster_time_ms()
    for transactional_id, entry in table.entries():
        state = shown(table, transactional_id, entry).state
        age_ms = now_ms - entry.began_wall_ms
        is_wanted = (
            (not states or state in states)
            and (not producer_ids or entry.producer_id in producer_ids)
            and (request.duration_filter < 0 or age_ms > request.duration_filter)
        )
        if is_wanted and call.checked.allows((DESCRIBE, TRANSACTIONAL_ID, transactional_id)):
            listed = TransactionState(
                transactional_id=transactional_id,
                producer_id=entry.producer_id,
                transaction_state=state,
            )
            response.transaction_states.append(listed)
        await defer_if_long(Work.REQUEST)
    await table.confirmed(table.replica.state.end)
    return response


def _refuse(_: ListTransactionsRequest, error: QuorumlogError) -> ListTransactionsResponse:
    """Return the error after which a client asks this node again."""
    return ListTransactionsResponse(error_code=Code.COORDINATOR_LOAD_IN_PROGRESS)


API: Final = Api(ListTransactionsRequest, CHECKED, _handle, _refuse)
