"""IncrementalAlterConfigs: changes some settings of topics or groups, and keeps the others.

Admin clients send it with a list of *resources*, each a type and a name. Brokers cannot be changed
here. Each edit sets a value, deletes it so that the default applies, or adds to or removes from a
list. The only list is ``cleanup.policy``. With ``validate_only``, the request is checked and
nothing changes. Each resource has its own error code in the response.

``change_each`` takes the resources one after the other, and turns an error into its code. It
refuses a resource that the request names twice. ``API`` declares the request for the Kafka port.
"""

from typing import Final

from quorumlog.server.kafka.call import CHECKED, Api, Call
from quorumlog.server.kafka.settings.changing import Edit
from quorumlog.server.kafka.topic_changes import alter_settings, change_each
from quorumlog.server.kafka.wire.messages.incremental_alter_configs import (
    AlterConfigsResourceResponse,
    IncrementalAlterConfigsRequest,
    IncrementalAlterConfigsResponse,
)


async def _handle(
    call: Call, request: IncrementalAlterConfigsRequest
) -> IncrementalAlterConfigsResponse:
    outcomes = await change_each(
        call,
        request.resources,
        lambda resource: (resource.resource_type, resource.resource_name),
        lambda resource: alter_settings(
            call,
            resource.resource_type,
            resource.resource_name,
            (
                Edit(config.name, config.value, config.config_operation)
                for config in resource.configs
            ),
            validate_only=request.validate_only,
        ),
    )
    return IncrementalAlterConfigsResponse(
        responses=[
            AlterConfigsResourceResponse(
                error_code=code,
                error_message=message,
                resource_type=resource.resource_type,
                resource_name=resource.resource_name,
            )
            for resource, (code, message) in outcomes
        ]
    )


API: Final = Api(IncrementalAlterConfigsRequest, CHECKED, _handle)
