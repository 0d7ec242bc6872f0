"""Describes subscribers and publishers for the AsyncAPI document that FastStream generates.

AsyncAPI calls a topic a *channel*. FastStream keeps the description of each subscriber and
publisher apart from the object that runs, and both read their topic from it.
"""

from dataclasses import dataclass
from typing import Any

from faststream._internal.configs import (
    BrokerConfig,
    PublisherSpecificationConfig,
    SubscriberSpecificationConfig,
)
from faststream._internal.endpoint.publisher import PublisherSpecification
from faststream._internal.endpoint.subscriber import SubscriberSpecification
from faststream.specification.asyncapi.utils import resolve_payloads
from faststream.specification.schema import Message, Operation, PublisherSpec, SubscriberSpec


@dataclass(kw_only=True)
class SubscriberChannel(SubscriberSpecificationConfig):
    """The topic of a subscriber, with its title and description."""

    topic: str


@dataclass(kw_only=True)
class PublisherChannel(PublisherSpecificationConfig):
    """The topic of a publisher, with its title, description and schema."""

    topic: str


class SubscriberDocument(SubscriberSpecification[BrokerConfig, SubscriberChannel]):
    """The part of the document for one subscriber."""

    @property
    def topic(self) -> str:
        """With the prefixes of the routers."""
        return self._outer_config.prefix + self.config.topic

    @property
    def channel_labels(self) -> list[str]:
        return [self.topic]

    def get_schema(self) -> dict[str, SubscriberSpec]:
        operation = _operation(self.name, resolve_payloads(self.get_payloads()))
        return {self.name: SubscriberSpec(self.description, operation, None, self.topic)}


class PublisherDocument(PublisherSpecification[BrokerConfig, PublisherChannel]):
    """The part of the document for one publisher."""

    @property
    def topic(self) -> str:
        """With the prefixes of the routers."""
        return self._outer_config.prefix + self.config.topic

    @property
    def name(self) -> str:
        return self.config.title_ or f"{self.topic}:Publisher"

    def get_schema(self) -> dict[str, PublisherSpec]:
        operation = _operation(self.name, resolve_payloads(self.get_payloads(), "Publisher"))
        return {self.name: PublisherSpec(self.config.description_, operation, None, self.topic)}


def _operation(name: str, payload: dict[str, Any]) -> Operation:
    # AsyncAPI defines no bindings for this protocol.
    return Operation(Message(payload, f"{name}:Message"), None)
