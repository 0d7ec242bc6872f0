"""This release has the complete public API of earlier releases."""

import json
from dataclasses import replace
from itertools import takewhile
from pathlib import Path

import pytest

from quorumlog.replication.config import ReplicationConfig
from quorumlog.replication.host import GroupHost
from quorumlog.replication.replica import Replica
from upgrade.served_surface import served_surface
from upgrade.surface import calls_in, overloads, surface

_RELEASED = {
    path.stem.removeprefix("surface-"): json.loads(path.read_text())
    for path in sorted(Path(__file__).parent.glob("surface-*.json"))
}
_NEWEST = max(_RELEASED)
_WITH_SERVED_PARTS = [release for release in _RELEASED if release != "0.1"]

_MOVED_IN_0_2 = {"quorumlog.NodeConfig": {"max_record_bytes", "log_level", "log_format"}}
"""No order fits the programs of both releases, so that of 0.2 stays."""
_INTERNAL = {"Producer.reported"}
"""Only other parts of the client called it. Release 0.2 does not have it."""
_RECORDED_BY_MISTAKE = {"Lock", "Lock.release"}
"""The file lock of ``ports.py``, which no call returns. It was taken for ``coordination.Lock``."""


@pytest.fixture(scope="module")
def present():
    return json.loads(json.dumps(surface()))


@pytest.fixture(scope="module")
def served(present):
    return served_surface(calls_in(present))


def positional(parameters):
    before_keywords = takewhile(lambda each: not each.startswith("*"), parameters)
    return [each.rstrip("=") for each in before_keywords if each != "/"]


def breaks(released, present, *, is_newest):
    """What changes for the callers of a function. Both are lists as ``surface`` writes them."""
    names = {each.rstrip("=") for each in present}
    for each in released:
        if each.rstrip("=") not in names and each not in ("*", "/"):
            yield "is missing", each.rstrip("=")
    for each in present:
        if not each.startswith(("*", "/")) and not each.endswith("=") and each not in released:
            yield "is required", each
    before, now = positional(released), positional(present)
    for place, name in enumerate(before):
        if name in names and now[place : place + 1] != [name]:
            yield "has moved", name
    if is_newest:
        yield from (("must be keyword-only", name) for name in now if name not in before)


def fewest_breaks(released, forms, release):
    """One of the present forms of a call must take all released calls."""
    return min((list(breaks(released, it, is_newest=release == _NEWEST)) for it in forms), key=len)


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        (["a", "b=", "*", "c=", "d="], []),
        (["a=", "b=", "*", "c="], []),
        (["a", "*", "c="], [("is missing", "b")]),
        (["a", "b", "*", "c="], [("is required", "b")]),
        (["a", "*", "b=", "c="], [("has moved", "b")]),
        (["a", "d=", "b=", "*", "c="], [("has moved", "b"), ("must be keyword-only", "d")]),
        (["a", "b=", "d=", "*", "c="], [("must be keyword-only", "d")]),
    ],
)
def test_the_comparison_notices_each_kind_of_change(changed, expected):
    assert list(breaks(["a", "b=", "*", "c="], changed, is_newest=True)) == expected


@pytest.mark.parametrize("release", _RELEASED)
def test_python_names_and_arguments_of_the_release_are_unchanged(release, present):
    released, now = _RELEASED[release]["python"], present["python"]
    released_forms, forms = _RELEASED[release].get("overloads", {}), overloads()
    # A class that calls return may have been exported or renamed since.
    renamed = {"quorumlog.Async": "", "quorumlog.": "", "MaintenanceReport": "HousekeepingReport"}
    for new, old in renamed.items():
        now = {name.replace(new, old): each for name, each in now.items()} | now
        forms = {name.replace(new, old): each for name, each in forms.items()} | forms
    assert sorted(released.keys() - now.keys() - _INTERNAL - _RECORDED_BY_MISTAKE) == []
    moved = _MOVED_IN_0_2 if release == "0.1" else {}
    found = [
        f"{name}: {argument} {problem}"
        for name, parameters in released.items()
        if parameters is not None and now.get(name) is not None
        for form in released_forms.get(name, [parameters])
        for problem, argument in fewest_breaks(form, forms.get(name, [now[name]]), release)
        if problem != "has moved" or argument not in moved.get(name, ())
    ]
    assert found == []


@pytest.mark.parametrize("part", ["command line", "grpc", "http"])
@pytest.mark.parametrize("release", _RELEASED)
def test_commands_calls_and_routes_of_the_release_are_unchanged(release, part, present):
    changed = []
    for name, described in _RELEASED[release][part].items():
        now = present[part].get(name)
        if isinstance(now, dict) and described.get("is_required"):
            now = now | {"is_required": True}  # It may have become optional.
        if name == "produce argument 1" and (described["count"], now["count"]) == (1, -1):
            now = now | {"count": 1}  # The last argument takes several files, and so still one.
        if now != described:
            changed.append(f"{name}: {described} is now {now}")
    assert changed == []


@pytest.mark.slow
@pytest.mark.parametrize("part", ["served calls", "served paths"])
@pytest.mark.parametrize("release", _WITH_SERVED_PARTS)
def test_a_node_serves_the_calls_and_paths_of_the_release(release, part, served):
    assert sorted(_RELEASED[release][part].items() - served[part].items()) == []


@pytest.mark.slow
@pytest.mark.parametrize("release", _WITH_SERVED_PARTS)
def test_commands_print_the_json_of_the_release(release, served):
    released, now = _RELEASED[release]["json"], served["json"]
    assert sorted(released.keys() - now.keys()) == []
    # A value that is not known yet, such as a rate, is null.
    changed = [
        f"{path}: {kind} is now {now[path]}"
        for path, kind in released.items()
        if kind != now[path] and "null" not in (kind, now[path])
    ]
    assert changed == []


@pytest.mark.slow
@pytest.mark.parametrize("release", _WITH_SERVED_PARTS)
def test_the_versions_of_kafkas_requests_only_grow(release, served):
    for request, (lowest, highest) in _RELEASED[release]["kafka"].items():
        assert request in served["kafka"]
        lowest_now, highest_now = served["kafka"][request]
        assert lowest_now <= lowest <= highest <= highest_now, request


def test_group_hosts_have_the_names_of_the_release() -> None:
    """Release 0.1 documented this class, although the package does not export it."""
    config = ReplicationConfig(sleep_after_s=2.5)
    assert config.quiesce_after_s == 2.5
    assert replace(config, loop_flush_s=0.0).quiesce_after_s == 2.5
    assert GroupHost.remove_group is GroupHost.delete_group
    assert Replica.propose_members is Replica.change_members
