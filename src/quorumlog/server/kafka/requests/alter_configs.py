"""AlterConfigs: replaces the settings of topics or groups.

Admin clients send it with a list of *resources*, each a type and a name. Brokers cannot be changed
here. The request replaces all settings: one that it leaves out gets its default again. Settings
that Kafka's clients cannot see or set, such as ``fsync``, are kept. With ``validate_only``, the
request is checked and nothing changes.

IncrementalAlterConfigs is the newer request, which keeps what it does not name.
"""

from typing import Final

from quorumlog.server.kafka.call import CHECKED, Api, Call
from quorumlog.server.kafka.settings.changing import Edit
from quorumlog.server.kafka.topic_changes import alter_settings, change_each
from quorumlog.server.kafka.wire.messages.alter_configs import (
    AlterConfigsRequest,
    AlterConfigsResourceResponse,
    AlterConfigsResponse,
)


async def _handle(call: Call, request: AlterConfigsRequest) -> AlterConfigsResponse:
    """Change one resource after the other. Each gets its own error code, and one that the request
    names twice gets a single error."""
    outcomes = await change_each(
        call,
        request.resources,
        lambda resource: (resource.resource_type, resource.resource_name),
        lambda resource: alter_settings(
            call,
            resource.resource_type,
            resource.resource_name,
            (Edit(config.name, config.value) for config in resource.configs),
            validate_only=request.validate_only,
            resets_others=True,
        ),
    )
    return AlterConfigsResponse(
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


# The Kafka port serves the request by this declaration. CHECKED means that the handler checks the
# permission for each topic itself, which `alter_settings` does.
API: Final = Api(AlterConfigsRequest, CHECKED, _handle)
