"""DescribeClientQuotas: the rates of bytes in the quotas of principals, as Kafka's quotas of users.

``kafka-configs --describe --entity-type users`` sends it before it asks for passwords, and fails
without it. Quotas of prefixes, and the other limits, have no counterpart in Kafka.
"""

from typing import Final

from quorumlog._shared.permissions.rules import CLUSTER, DESCRIBE
from quorumlog.errors import QuorumlogError
from quorumlog.protocol.quotas import DEFAULT, NO_LIMIT, PRINCIPAL, READ_BYTES_S, WRITE_BYTES_S
from quorumlog.server.kafka.call import CHECKED, Api, Call
from quorumlog.server.kafka.permission_calls import failure
from quorumlog.server.kafka.wire.messages.describe_client_quotas import (
    ComponentData,
    DescribeClientQuotasRequest,
    DescribeClientQuotasResponse,
    EntityData,
    EntryData,
    ValueData,
)

_USER: Final = "user"
_RATES: Final = {"producer_byte_rate": WRITE_BYTES_S, "consumer_byte_rate": READ_BYTES_S}

_BY_NAME, _DEFAULT_USER, _ANY_USER = range(3)
"""How a component of the filter matches."""


async def _handle(call: Call, request: DescribeClientQuotasRequest) -> DescribeClientQuotasResponse:
    try:
        call.check((DESCRIBE, CLUSTER, ""))
    except QuorumlogError as error:
        code, message = failure(call, error)
        return DescribeClientQuotasResponse(error_code=code, error_message=message, entries=None)
    entries = []
    for subject, limits in sorted(call.node.broker.metadata.quotas.by_subject.items()):
        user = None if subject == DEFAULT else subject.removeprefix(PRINCIPAL)
        values = [
            ValueData(key=key, value=limits[name])
            for key, name in _RATES.items()
            if limits.get(name, NO_LIMIT) != NO_LIMIT
        ]
        if subject.startswith(PRINCIPAL) and values and _is_asked_for(request, user):
            entity = [EntityData(entity_type=_USER, entity_name=user)]
            entries.append(EntryData(entity=entity, values=values))
    return DescribeClientQuotasResponse(error_message=None, entries=entries)


def _is_asked_for(request: DescribeClientQuotasRequest, user: str | None) -> bool:
    """``user`` is None for the default. A strict filter must name each part of an entity."""
    if not request.components:
        return not request.strict
    return len(request.components) == 1 and _matches(request.components[0], user)


def _matches(component: ComponentData, user: str | None) -> bool:
    if component.entity_type != _USER:
        return False
    if component.match_type == _BY_NAME:
        return user is not None and user == component.match
    return component.match_type == _ANY_USER or (component.match_type, user) == (
        _DEFAULT_USER,
        None,
    )


API: Final = Api(DescribeClientQuotasRequest, CHECKED, _handle)
