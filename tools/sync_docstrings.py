"""Copies docstrings to classes that have the methods of another one: `make pages`.

Editors show the docstrings of the source, so these are copies. A test compares them.
"""

import ast
import inspect
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from quorumlog import coordination
from quorumlog.client.blocking.client import Client
from quorumlog.client.blocking.consumer import SyncConsumer, SyncMultiTopicConsumer
from quorumlog.client.blocking.group_consumer import SyncGroupConsumer, SyncGroupTransaction
from quorumlog.client.blocking.producer import SyncProducer
from quorumlog.client.blocking.queue import SyncJob, SyncQueue
from quorumlog.client.client import AsyncClient
from quorumlog.client.consuming.consumer import Consumer
from quorumlog.client.consuming.multi_topic import MultiTopicConsumer
from quorumlog.client.groups import admin
from quorumlog.client.groups.admin import SyncGroup
from quorumlog.client.groups.consumer import GroupConsumer, GroupTransaction
from quorumlog.client.groups.jobs import Job
from quorumlog.client.groups.queue import Queue
from quorumlog.client.permissions import Permissions, SyncPermissions
from quorumlog.client.producing.producer import Producer
from quorumlog.coordination.blocking.table import Locks
from quorumlog.coordination.coordinator import AsyncLocks
from quorumlog.eventstore.aio import AsyncEventStore
from quorumlog.eventstore.aio_subscription import AsyncSubscription
from quorumlog.eventstore.store import EventStore
from quorumlog.eventstore.subscription import Subscription
from quorumlog.replicated.machine import Group
from quorumlog.replicated.replicated import Replicated

TWINS: Final[dict[type, type]] = {
    Client: AsyncClient,
    SyncConsumer: Consumer,
    SyncMultiTopicConsumer: MultiTopicConsumer,
    SyncProducer: Producer,
    Replicated: Group,
    AsyncEventStore: EventStore,
    AsyncSubscription: Subscription,
    Locks: AsyncLocks,
    SyncGroup: admin.Group,
    SyncGroupConsumer: GroupConsumer,
    SyncGroupTransaction: GroupTransaction,
    SyncJob: Job,
    SyncPermissions: Permissions,
    SyncQueue: Queue,
    **{
        getattr(coordination, name): getattr(coordination, f"Async{name}")
        for name in (
            "Coordinator",
            "Election",
            "Leadership",
            "Lock",
            "Table",
            "Transaction",
            "Watch",
        )
    },
}
"""For each class, the one that has the docstrings."""

OWN: Final = {
    "Client.close",
    "Election.campaign",
    "Election.run",
    "Locks.lock",
    "SyncGroupConsumer.close",
    "SyncQueue.get",
    "SyncQueue.work",
    "SyncProducer.submit",
    "SyncProducer.send_many",
    "SyncProducer.abort",
}
"""Methods that have something else to say."""


def docstrings(kind: type) -> Iterator[tuple[str, str]]:
    """The name and the docstring of each public method that gets one."""
    for name, method in vars(kind).items():
        twin = getattr(TWINS[kind], name, None)
        if (
            twin is None
            or name.startswith("_")
            or f"{kind.__name__}.{name}" in OWN
            or not inspect.isfunction(method)
        ):
            continue
        text = inspect.getdoc(twin)
        if text:
            yield name, text.replace("AsyncClient", "Client").replace("await ", "")


def write(kind: type) -> None:
    path = Path(inspect.getsourcefile(kind) or "")
    for name, text in docstrings(kind):
        tree = ast.parse(path.read_text("utf-8"))
        (found,) = (each for each in tree.body if getattr(each, "name", "") == kind.__name__)
        assert isinstance(found, ast.ClassDef)
        # The others are overloads.
        *_, method = (each for each in found.body if getattr(each, "name", "") == name)
        assert isinstance(method, ast.FunctionDef | ast.AsyncFunctionDef)
        first = method.body[0]
        lines = path.read_text("utf-8").splitlines()
        end = first.end_lineno if ast.get_docstring(method) else first.lineno - 1
        closing = "" if "\n" not in text and len(text) <= 86 else "\n"
        quoted = f'"""{text}{closing}"""'.splitlines()
        lines[first.lineno - 1 : end] = [f"        {line}".rstrip() for line in quoted]
        path.write_text("\n".join(lines) + "\n", "utf-8")


if __name__ == "__main__":
    for each in TWINS:
        write(each)
