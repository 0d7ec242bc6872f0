"""Keeps the import paths working that programs for earlier releases may use.

``quorumlog/__init__.py`` appends a ``MovedModules`` to ``sys.meta_path``, so Python asks it only
for modules that it has not found. Forwarding files would need no finder, but there would be about
200. When you move a module that a release has shown to users, add it to ``MOVED``.
"""

import sys
from functools import partial
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Final

MOVED: Final = {
    "eventstore.aio_subscription": "eventstore.subscription",
    "system": "runtime.system",
    "embedded.byte_semaphore": "runtime.byte_semaphore",
    "channels": "net.channels",
    "tls": "net.tls",
    "api._pb": "protocol._pb",
    "tables._pb.table_pb2": "protocol._pb.table_pb2",
    "groups.headers": "protocol.job_headers",
    "groups.keys": "protocol.group_keys",
    "broker._pb": "metadata._pb",
    "broker.access": "access",
    "broker.admin": "admin",
    "broker.controller": "control.controller",
    "broker.group_stores": "groups.stores",
    "broker.groups": "groups",
    "broker.metadata": "metadata",
    "broker.partition.catalog_writer": "tiering.catalog_writer",
    "broker.partition.kept_catalogs": "tiering.kept_catalogs",
    "broker.partition": "partition",
    "broker.peer_calls": "net.peer_calls",
    "broker.quotas": "access.quotas",
    "broker.reconcilers.buckets": "tiering",
    "broker.reconcilers.cleaning": "cleaning",
    "broker.reconcilers.open_partitions": "cleaning.open_partitions",
    "broker.reconcilers": "control",
    "broker.reports": "status.reports",
    "broker.status": "status",
    "broker.tiering.cache": "partition.bucket.cache",
    "broker.tiering.catalog": "partition.bucket.catalog",
    "broker.tiering.objects": "partition.bucket.objects",
    "broker.tiering.reader": "partition.bucket.reader",
    "broker.tiering.storage": "partition.bucket.storage",
    "broker.tiering": "tiering",
    "broker.transactions": "transactions",
    "broker.values": "partition.values",
    "client.producer": "client.producing.producer",
    "client.consumer": "client.consuming.consumer",
    "client.deduplication": "client.producing.deduplication",
    "client.multi_topic": "client.consuming.multi_topic",
    "client.consumed": "client.consuming.consumed",
    "client.sync": "client.blocking.client",
    "client.sync_consumer": "client.blocking.consumer",
    "client.sync_producer": "client.blocking.producer",
    "client.groups.sync_consumer": "client.blocking.group_consumer",
    "client.groups.sync_queue": "client.blocking.queue",
    "client.permissions": "client.admin.permissions",
    "client.quotas": "client.admin.quotas",
    "client.topic_log": "client.events.topic_log",
    "client.topic_snapshots": "client.events.topic_snapshots",
    "client.topic_store": "client.events.topic_store",
    "log.batch": "log.format.batch",
    "log.cleaning.housekeeping": "log.cleaning.maintenance",
    "log.key_ring": "log.segments.key_ring",
    "log.recovery": "log.opening.recovery",
    "node.backup": "backups",
    "node.log_import": "backups.log_import",
}
"""Modules and packages that the examples or guides of a release have imported, or that had a public
class. A pickle of an instance names the module of its class.

Each old path leads to its new one, both without ``quorumlog.``. The first entry that matches
applies, so a module must come before its package."""

STUBS: Final = frozenset(
    f"quorumlog.protocol._pb.{name}_pb2_grpc"
    for name in ("quorumlog", "plain", "proglog", "permissions", "peer")
)
"""Generated modules that releases up to 0.3 contained. An import now builds them."""


class MovedModules:
    """A finder and loader. The old path of a module leads to the same object as its new one."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name not in STUBS and _present_name(name) == name:
            return None
        # Deriving from importlib.abc.Loader would import a dozen further modules.
        return ModuleSpec(name, self)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        return None  # Python creates an empty module

    def exec_module(self, module: ModuleType) -> None:
        if module.__name__ in STUBS:
            messages = import_module(module.__name__.removesuffix("_grpc"))
            stubs = import_module("quorumlog.net.grpc_stubs").stubs_of(messages.DESCRIPTOR)
            vars(module).update(stubs)
            return
        present = import_module(_present_name(module.__name__))
        if hasattr(present, "__path__"):
            # A package only forwards. With the real `__path__`, Python would find its files before
            # it asks this finder, and load them a second time under their old names.
            vars(module).update(
                __path__=[], __getattr__=partial(getattr, present), __dir__=partial(dir, present)
            )
        else:
            # An import returns what `sys.modules` has after this call.
            sys.modules[module.__name__] = present


def _present_name(name: str) -> str:
    for old, new in MOVED.items():
        if f"{name}.".startswith(f"quorumlog.{old}."):
            return name.replace(f".{old}", f".{new}", 1)
    return name
