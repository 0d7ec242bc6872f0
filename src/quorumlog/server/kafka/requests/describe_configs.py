"""DescribeConfigs: the settings of topics, groups and this node, under Kafka's names.

An admin client names *resources*: a topic, a group, or a broker by its id. For each it may name the
settings that it wants, and otherwise gets all. ``kafka/settings/`` has the values. Those of a
broker are read-only.

The *synonyms* of a setting are all places that give it a value, from the strongest on: the topic,
and then the default of the broker, which may have another name.
"""

from typing import Final

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._shared.permissions.rules import CLUSTER, DESCRIBE
from quorumlog.errors import PermissionDenied, QuorumlogError
from quorumlog.server.kafka.call import CHECKED, Api, Call
from quorumlog.server.kafka.cluster import broker_id
from quorumlog.server.kafka.errors import Refusal
from quorumlog.server.kafka.settings import of_groups, shown
from quorumlog.server.kafka.settings.shown import Resource, Setting, Source
from quorumlog.server.kafka.topic_changes import check_name, outcome_of
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.kafka.wire.messages.describe_configs import (
    DescribeConfigsRequest,
    DescribeConfigsResource,
    DescribeConfigsResourceResult,
    DescribeConfigsResponse,
    DescribeConfigsResult,
    DescribeConfigsSynonym,
)


async def _handle(call: Call, request: DescribeConfigsRequest) -> DescribeConfigsResponse:
    results = []
    for resource in _merged(request.resources):
        await defer_if_long(Work.REQUEST)
        results.append(await _result(call, resource, request.include_synonyms))
    return DescribeConfigsResponse(results=results)


def _merged(resources: list[DescribeConfigsResource]) -> list[DescribeConfigsResource]:
    """Return each resource once, so that a small request cannot ask for a huge response."""
    merged: dict[tuple[int, str], DescribeConfigsResource] = {}
    for resource in resources:
        first = merged.setdefault((resource.resource_type, resource.resource_name), resource)
        if not resource.configuration_keys:
            first.configuration_keys = None  # all settings
        elif first is not resource and first.configuration_keys:
            first.configuration_keys += resource.configuration_keys
    return list(merged.values())


async def _result(
    call: Call, asked: DescribeConfigsResource, with_synonyms: bool
) -> DescribeConfigsResult:
    """Return the wanted settings of one resource, or its error. An error affects no other
    resource of the request."""
    kind = asked.resource_type
    name = asked.resource_name
    keys = set(asked.configuration_keys or ())
    result = DescribeConfigsResult(resource_type=kind, resource_name=name, error_message=None)
    try:
        result.configs = [
            _entry(setting, kind == Resource.BROKER, synonyms if with_synonyms else [])
            for setting, synonyms in await _settings(call, kind, name)
            if not keys or setting.name in keys
        ]
    except QuorumlogError as error:
        result.error_code, result.error_message = outcome_of(call, error)
        if kind == Resource.BROKER and isinstance(error, PermissionDenied):
            result.error_code = Code.CLUSTER_AUTHORIZATION_FAILED
    return result


async def _settings(call: Call, kind: int, name: str) -> list[tuple[Setting, list[Setting]]]:
    """Return each setting of a resource with its synonyms."""
    if kind == Resource.TOPIC:
        check_name(name)
        topic = call.topic(DESCRIBE, name)
        settings = shown.of_topic(call.node, topic.config, topic.replicas, topic.kafka_settings)
        defaults = shown.broker_defaults(call.node, topic.replicas)
        return [(each, _synonyms(each, defaults.get(each.name))) for each in settings]
    if kind == Resource.GROUP:
        return await of_groups.describe(call, name)
    if kind != Resource.BROKER:
        raise Refusal(
            Code.INVALID_REQUEST,
            f"only topics, groups and brokers have settings, not resource type {kind}",
        )
    call.check((DESCRIBE, CLUSTER, ""))
    if not name:
        return []  # the settings that were changed for all brokers while they run
    own_id = broker_id(call.node.broker.node_id)
    if name != str(own_id):
        raise Refusal(
            Code.INVALID_REQUEST, f"this is broker {own_id}, not {name[:20]!r}: ask that broker"
        )
    return [(each, [each]) for each in shown.of_broker(call.node)]


def _synonyms(setting: Setting, default: Setting | None) -> list[Setting]:
    if setting.source is not Source.DEFAULT:
        return [setting] if default is None else [setting, default]
    # The first synonym has the value in effect. Some defaults depend on the topic.
    return [] if default is None else [default._replace(value=setting.value)]


def _entry(
    setting: Setting, is_of_broker: bool, synonyms: list[Setting]
) -> DescribeConfigsResourceResult:
    return DescribeConfigsResourceResult(
        name=setting.name,
        value=setting.value,
        read_only=is_of_broker or setting.name in shown.NATIVE,
        config_source=setting.source,
        synonyms=[
            DescribeConfigsSynonym(name=each.name, value=each.value, source=each.source)
            for each in synonyms
        ],
        config_type=setting.kind,
        documentation=None,
    )


API: Final = Api(DescribeConfigsRequest, CHECKED, _handle)
"""The session finds the handler by this. With ``CHECKED``, it checks only the caller's
credentials, and the handler checks the permissions, for example with ``call.topic``."""
