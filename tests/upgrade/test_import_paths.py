"""Modules that have moved can be imported under their old names."""

from importlib import import_module

import pytest

from quorumlog._moved import MOVED


@pytest.mark.parametrize(("old", "new"), MOVED.items())
def test_both_paths_lead_to_the_same_module(old, new):
    module = import_module(f"quorumlog.{old}")
    assert module is import_module(f"quorumlog.{new}")
    assert module.__spec__.name == f"quorumlog.{new}"
