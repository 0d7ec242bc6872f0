"""Modules that have moved can be imported under their old names."""

from importlib import import_module

import pytest

from quorumlog._moved import MOVED


@pytest.mark.parametrize(("old", "new"), MOVED.items())
def test_both_paths_lead_to_the_same_module(old, new):
    module = import_module(f"quorumlog.{old}")
    assert module is import_module(f"quorumlog.{new}")
    assert module.__spec__.name == f"quorumlog.{new}"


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
