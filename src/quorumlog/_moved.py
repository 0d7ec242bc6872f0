"""Keeps the import paths working that programs for earlier releases may use.

``quorumlog/__init__.py`` puts a ``MovedModules`` into ``sys.meta_path``. An import of an old path,
or of a module below it, then returns the module at the new path. When you move a module that a
release has shown to users, add it to ``MOVED``.
"""

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Final

MOVED: Final = {
    "eventstore.aio_subscription": "eventstore.subscription",
    "system": "runtime.system",
    "channels": "net.channels",
    "tls": "net.tls",
    "api._pb": "protocol._pb",
    "tables._pb.table_pb2": "protocol._pb.table_pb2",
    "groups.headers": "protocol.job_headers",
    "groups.keys": "protocol.group_keys",
    "groups": "broker.groups",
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

_PREFIXES: Final = tuple(f"quorumlog.{old}" for old in MOVED)


class MovedModules:
    """A finder and loader for ``sys.meta_path``. Both paths lead to the same module object."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name in STUBS:
            # As below, this class is a loader without deriving from importlib.abc.Loader.
            return ModuleSpec(name, self)  # type: ignore[arg-type]
        if name.startswith(_PREFIXES):  # every import of the program passes here
            for old, new in MOVED.items():
                if f"{name}.".startswith(f"quorumlog.{old}."):
                    present = name.replace(f".{old}", f".{new}", 1)
                    # Deriving from importlib.abc.Loader would import a dozen further modules.
                    return ModuleSpec(name, self, origin=present)  # type: ignore[arg-type]
        return None

    def create_module(self, spec: ModuleSpec) -> None:
        return None  # Python creates an empty module

    def exec_module(self, module: ModuleType) -> None:
        if module.__name__ in STUBS:
            messages = import_module(module.__name__.removesuffix("_grpc"))
            stubs = import_module("quorumlog.net.grpc_stubs").stubs_of(messages.DESCRIPTOR)
            vars(module).update(stubs)
            return
        # Replace the empty module. An import returns what `sys.modules` has after this call.
        sys.modules[module.__name__] = import_module(vars(module)["__spec__"].origin)
