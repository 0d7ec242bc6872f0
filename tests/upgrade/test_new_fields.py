"""Each field and value of an enum in a request that the previous release lacks has a decision.

A node refuses unknown fields, but ignores hints and unknown values (docs/design/compatibility.md).
"""

import ast
from collections.abc import Iterator
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path

import pytest
from google.protobuf.descriptor import Descriptor, MethodDescriptor
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from google.protobuf.descriptor_pool import DescriptorPool

from quorumlog.api.serving.unknown_fields import FIRST_HINT
from quorumlog.protocol import group_keys as keys
from upgrade.release import DOWNGRADES, RELEASES, source_of

HARMLESS = {"quorumlog.peer.v1.Hello.release": "Only a later release refuses a peer for it."}
"""Hints and values of enums that an older node may ignore or never gets, with the reason."""

REFUSED: set[str] = set()
"""Fields that are set only if a program uses their option, so that an older node may refuse it."""

_SOURCE = Path(__file__).parents[2] / "src"


@cache
def _methods(release=None) -> dict[str, MethodDescriptor]:
    """All methods of a release, or of this tree. It reads the generated code, because one process
    cannot import that of two releases."""
    root = (source_of(RELEASES[release]) if release else _SOURCE) / "quorumlog"
    files = {}
    for path in root.glob("protocol/_pb/*_pb2.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Call) and getattr(node.func, "attr", "") == "AddSerializedFile":
                file = FileDescriptorProto.FromString(ast.literal_eval(node.args[0]))
                files[file.name] = file
    pool, methods = DescriptorPool(), {}
    imports = {name: file.dependency for name, file in files.items()}
    for name in TopologicalSorter(imports).static_order():
        file = pool.AddSerializedFile(files[name].SerializeToString())
        for service in file.services_by_name.values():
            methods |= {f"/{service.full_name}/{each.name}": each for each in service.methods}
    assert methods
    return methods


def _lacking(new: Descriptor, old: Descriptor, above=()) -> Iterator[tuple[str, int]]:
    """The name and number of each field and value of an enum that ``old`` lacks."""
    for field in new.fields:
        known = old.fields_by_number.get(field.number)
        if known is None:
            yield field.full_name, field.number
        elif field.enum_type is not None:
            for value in field.enum_type.values:
                if value.number not in known.enum_type.values_by_number:
                    yield f"{field.enum_type.full_name}.{value.name}", FIRST_HINT
        elif field.message_type not in (None, new, *above):
            yield from _lacking(field.message_type, known.message_type, (new, *above))


def _ignored_by(release) -> Iterator[tuple[str, str, int]]:
    for method, old in _methods(release).items():
        for name, number in _lacking(_methods()[method].input_type, old.input_type):
            yield method, name, number


@pytest.mark.parametrize("release", DOWNGRADES, ids=str)
def test_each_field_that_a_release_lacks_is_harmless_or_refused(release):
    for method, name, number in _ignored_by(release):
        if number < FIRST_HINT:
            assert name in REFUSED, (
                f"release {release} refuses {name} in {method}: add it to REFUSED, or number it "
                f"from {FIRST_HINT}"
            )
        else:
            assert name in HARMLESS, (
                f"release {release} ignores {name} in {method}: add it to HARMLESS, with the "
                f"reason, or number it below {FIRST_HINT}"
            )


def test_no_decision_is_about_a_field_that_these_releases_have():
    lacking = {name for release in DOWNGRADES for _, name, _ in _ignored_by(release)}
    assert {*HARMLESS, *REFUSED} <= lacking


def test_members_of_groups_ask_for_nothing_that_an_older_leader_ignores():
    """These requests are JSON in the table of a group, and its leader ignores unknown members. A
    new one must be harmless, or be written by a request that older nodes refuse."""
    assert keys.Member._fields == ("seat", "topics", "client", "rejoin_ms")
    assert keys.QueueSettings._fields == ("max_attempts", "ordered")
