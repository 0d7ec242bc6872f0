"""A FastStream broker for quorumlog."""

from typing import TYPE_CHECKING, Annotated

from faststream import Context

from quorumlog_faststream import message
from quorumlog_faststream.broker import QuorumlogBroker
from quorumlog_faststream.producer import QuorumlogResponse
from quorumlog_faststream.publisher import QuorumlogPublisher
from quorumlog_faststream.router import QuorumlogRouter
from quorumlog_faststream.subscriber import QuorumlogSubscriber
from quorumlog_faststream.testing import TestQuorumlogBroker

if TYPE_CHECKING:
    from quorumlog_faststream.message import QuorumlogMessage
else:
    QuorumlogMessage = Annotated[message.QuorumlogMessage, Context("message")]
    """A parameter of a handler with this type gets the present message."""

__all__ = [
    "QuorumlogBroker",
    "QuorumlogMessage",
    "QuorumlogPublisher",
    "QuorumlogResponse",
    "QuorumlogRouter",
    "QuorumlogSubscriber",
    "TestQuorumlogBroker",
]
