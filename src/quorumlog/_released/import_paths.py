"""Keeps the import paths working that programs for earlier releases may use.

``quorumlog/__init__.py`` appends a ``MovedModules`` to ``sys.meta_path``, so Python asks it only
for modules that it has not found. Forwarding files would need no finder, but there would be over
700. When you move a module that a release has shown to users, add it to ``MOVED``.
"""

import sys
from functools import partial
from importlib import import_module
from importlib.machinery import ModuleSpec, SourceFileLoader
from types import CodeType, ModuleType
from typing import Final

MOVED: Final = {
    "eventstore.aio_subscription": "eventstore.subscription",
    "system": "_base.runtime.system",
    "embedded.byte_semaphore": "_base.runtime.byte_semaphore",
    "channels": "_shared.net.channels",
    "tls": "_shared.net.tls",
    "api._pb": "protocol._pb",
    "tables._pb.table_pb2": "protocol._pb.table_pb2",
    "groups.headers": "protocol.job_headers",
    "groups.keys": "protocol.group_keys",
    "broker._pb": "server.metadata._pb",
    "broker.access": "server.access",
    "broker.admin": "server.admin",
    "broker.controller": "server.control.controller",
    "broker.group_stores": "server.groups.stores",
    "broker.groups": "server.groups",
    "broker.metadata": "server.metadata",
    "broker.partition.catalog_writer": "server.tiering.catalog_writer",
    "broker.partition.kept_catalogs": "server.tiering.kept_catalogs",
    "broker.partition": "server.partition",
    "broker.peer_calls": "_shared.net.peer_calls",
    "broker.quotas": "server.access.quotas",
    "broker.reconcilers.buckets": "server.tiering",
    "broker.reconcilers.cleaning": "server.cleaning",
    "broker.reconcilers.open_partitions": "server.cleaning.open_partitions",
    "broker.reconcilers": "server.control",
    "broker.reports": "server.status.reports",
    "broker.status": "server.status",
    "broker.tiering.cache": "server.partition.bucket.cache",
    "broker.tiering.catalog": "server.partition.bucket.catalog",
    "broker.tiering.objects": "server.partition.bucket.objects",
    "broker.tiering.reader": "server.partition.bucket.reader",
    "broker.tiering.storage": "server.partition.bucket.storage",
    "broker.tiering": "server.tiering",
    "broker.transactions": "server.transactions",
    "broker.values": "server.partition.values",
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
    "client.routing.older_nodes": "_released.older_nodes",
    "log.key_index.conversion": "_released.index_conversion",
    "log.key_index.sqlite_store": "_released.sqlite_store",
    "net.grpc_stubs": "_released.grpc_stubs",
    "runtime.former_names": "_released.former_names",
    "access": "server.access",
    "admin": "server.admin",
    "arrow": "_shared.arrow",
    "broker": "server.broker",
    "cleaning": "server.cleaning",
    "control": "server.control",
    "files": "cli.files",
    "gateway": "server.gateway",
    "groups": "server.groups",
    "handlers": "_shared.handlers",
    "http": "server.http",
    "kafka": "server.kafka",
    "lazy": "_base.lazy",
    "metadata": "server.metadata",
    "net": "_shared.net",
    "node": "server.node",
    "partition": "server.partition",
    "permissions": "_shared.permissions",
    "ports": "_base.ports",
    "program_warnings": "_base.program_warnings",
    "quoting": "_base.quoting",
    "read_back": "_base.read_back",
    "runtime": "_base.runtime",
    "scalars": "_base.scalars",
    "signal_handlers": "_base.signal_handlers",
    "status": "server.status",
    "tables": "_shared.tables",
    "tiering": "server.tiering",
    "transactions": "server.transactions",
}
"""Modules and packages that the examples, guides or FastStream broker of a release have imported,
or that had a public class. A pickle of an instance names the module of its class.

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
        return ModuleSpec(name, self)  # type: ignore[arg-type]  # it has a loader's methods

    def get_code(self, name: str) -> CodeType | None:
        """For ``python -m``, with which a running node of an earlier release starts its workers."""
        from importlib.util import find_spec

        present = find_spec(_present_name(name))
        if present is None or not isinstance(present.loader, SourceFileLoader):
            raise ImportError(f"No module named {name!r}")
        return present.loader.get_code(present.name)

    def create_module(self, spec: ModuleSpec) -> None:
        return None  # Python creates an empty module

    def exec_module(self, module: ModuleType) -> None:
        if module.__name__ in STUBS:
            messages = import_module(module.__name__.removesuffix("_grpc"))
            stubs = import_module("quorumlog._released.grpc_stubs").stubs_of(messages.DESCRIPTOR)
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
            return f"quorumlog.{new}{name.removeprefix(f'quorumlog.{old}')}"
    return name
