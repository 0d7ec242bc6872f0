"""Modules that have moved can be imported under their old names."""

import pickle
import pkgutil
import socket
import subprocess
import sys
from importlib import import_module
from importlib.machinery import PathFinder

import pytest

import quorumlog
from quorumlog._released.import_paths import MOVED, MovedModules


@pytest.mark.parametrize(("old", "new"), MOVED.items())
def test_both_paths_lead_to_the_same_module(old, new):
    module, present = import_module(f"quorumlog.{old}"), import_module(f"quorumlog.{new}")
    assert present.__spec__.name == f"quorumlog.{new}"
    if not hasattr(present, "__path__"):
        assert module is present
        return
    files = [it.name for it in pkgutil.iter_modules(present.__path__) if not it.ispkg]
    assert files
    for name in files:
        assert import_module(f"quorumlog.{old}.{name}") is import_module(f"quorumlog.{new}.{name}")


def test_an_old_package_has_the_names_that_it_had():
    from quorumlog.broker.tiering import catalog, registry
    from quorumlog.groups import keys, queue_state
    from quorumlog.node.backup import back_up_node

    assert catalog.__name__ == "quorumlog.server.partition.bucket.catalog"
    assert registry.__name__ == "quorumlog.server.tiering.registry"
    assert keys.__name__ == "quorumlog.protocol.group_keys"
    assert queue_state is import_module("quorumlog.broker.groups.queue_state")
    assert back_up_node is quorumlog.back_up_node


def test_a_pickle_finds_its_class_under_the_old_path():
    found = pickle.loads(b"cquorumlog.broker.metadata.model\nClusterSettings\n.")
    assert found is import_module("quorumlog.metadata.model").ClusterSettings


def test_a_running_node_of_an_earlier_release_can_start_a_worker():
    own, theirs = socket.socketpair()
    own.close()  # so the worker exits at once, as after the end of its supervisor
    with theirs:
        command = [
            sys.executable,
            "-P",
            "-m",
            "quorumlog.node.workers.worker",
            f"{theirs.fileno()}",
        ]
        ended = subprocess.run(
            command, pass_fds=[theirs.fileno()], capture_output=True, check=False
        )
    assert (ended.returncode, ended.stderr) == (1, b"")


def test_python_looks_for_files_before_it_asks_for_moved_modules():
    (finder,) = (it for it in sys.meta_path if isinstance(it, MovedModules))
    assert sys.meta_path.index(finder) > sys.meta_path.index(PathFinder)


@pytest.mark.parametrize("package", ["api", "protocol"])
@pytest.mark.parametrize(
    ("file", "service"),
    [
        ("quorumlog", "Log"),
        ("quorumlog", "Admin"),
        ("plain", "Records"),
        ("proglog", "Log"),
        ("permissions", "Permissions"),
        ("peer", "Peer"),
    ],
)
def test_the_grpc_stubs_of_earlier_releases_can_be_imported(package, file, service):
    """``tests/api/serving/test_wire.py`` calls a server with these stubs."""
    module = import_module(f"quorumlog.{package}._pb.{file}_pb2_grpc")
    for name in (f"{service}Stub", f"{service}Servicer", f"add_{service}Servicer_to_server"):
        assert callable(getattr(module, name))
