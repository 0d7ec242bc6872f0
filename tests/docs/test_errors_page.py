"""docs/reference/errors.md names every error there is, and none that there is not."""

import asyncio
import builtins
import inspect
import re
from collections.abc import Iterator

import grpc
import pytest

import quorumlog
from docs.examples import ROOT
from quorumlog import QuorumlogError, errors
from quorumlog._shared.net.rpc_status import code_of
from quorumlog.cli import main as command_line
from quorumlog.protocol.wire_errors import on_wire
from quorumlog.server.node.main import exit_code_of
from support.sample_errors import sample, tree

PAGE = (ROOT / "docs" / "reference" / "errors.md").read_text("utf-8")
KINDS = {kind.__name__: kind for kind in tree(QuorumlogError)}

IN_GOSSIP = {"ForeignPeer", "ReplayedPacket", "OversizedMessage", "IncompatibleMember"}
"""Of what other members send: no caller gets them."""


def section(title: str) -> str:
    return PAGE.partition(f"\n## {title}\n")[2].partition("\n## ")[0]


def rows(text: str) -> list[list[str]]:
    """The cells of all tables in ``text``, without their headers."""
    lines = [line.strip("| ").split(" | ") for line in text.splitlines() if line.startswith("|")]
    return [cells for cells in lines if cells[0].startswith("`") or cells[0].isdecimal()]


def names(cell: str) -> set[str]:
    return set(re.findall(r"`([A-Z]\w+)`", cell))


def drawn(kind: type[QuorumlogError], indent: str = "") -> Iterator[str]:
    children = [child for child in kind.__subclasses__() if child.__module__ == errors.__name__]
    for child in children:
        is_last = child is children[-1]
        yield f"{indent}{'└── ' if is_last else '├── '}{child.__name__}"
        yield from drawn(child, indent + ("    " if is_last else "│   "))


def test_the_docstring_draws_the_tree_of_the_classes() -> None:
    expected = ["QuorumlogError", *drawn(QuorumlogError)]
    described = (errors.__doc__ or "").partition("::\n\n")[2].partition("\n\n")[0].splitlines()
    assert [re.sub(r"(\w)  .*", r"\1", line.strip()) for line in described] == [
        line.strip() for line in expected
    ]


def test_every_error_has_one_row_that_says_whether_to_try_again() -> None:
    found = [cells for cells in rows(PAGE.partition("\n## Built-in exceptions\n")[0])]
    retryable = {kind.__name__: kind.retryable for kind in KINDS.values()}
    del retryable["QuorumlogError"]
    assert sorted(cells[0].strip("`*") for cells in found) == sorted(retryable)
    assert {cells[0].strip("`*"): cells[0].endswith("*") for cells in found} == retryable


def test_every_class_on_the_page_exists() -> None:
    for name in re.findall(r"`([A-Z][a-z]\w+)`", PAGE):
        assert any(hasattr(place, name) for place in (quorumlog, builtins, asyncio)), name


@pytest.mark.parametrize("kind", KINDS.values(), ids=lambda kind: kind.__name__)
def test_exit_code_and_grpc_status_are_those_of_the_code(kind: type[QuorumlogError]) -> None:
    name, error = kind.__name__, sample(kind)
    codes = {int(code): names(text) for code, text in rows(section("Exit codes"))}
    assert exit_code_of(error) == next((code for code in codes if name in codes[code]), 1)
    if isinstance(on_wire(error), kind) and name not in IN_GOSSIP:
        statuses = {cells[0].strip("`"): names(cells[1]) for cells in rows(section("gRPC status"))}
        listed = next((status for status in statuses if name in statuses[status]), "INTERNAL")
        assert grpc.StatusCode[listed] is code_of(error)
        sent_as = "TopicRecreated" if name == "ClusterRestored" else name
        assert error.reason == "INTERNAL" or error.reason.replace("_", "") == sent_as.upper()


def test_the_exit_codes_and_other_reasons_are_those_of_the_command_line() -> None:
    codes = {int(code) for code, _ in rows(section("Exit codes"))}
    assert {0, command_line.FAILED, command_line.USAGE, command_line.INTERRUPTED} == codes - {78}
    reasons = set(re.findall(r'"([A-Z_]+)", {}', inspect.getsource(command_line)))
    reasons |= set(re.findall(r'^ +"([A-Z_]+)",$', inspect.getsource(command_line), re.MULTILINE))
    assert reasons == set(re.findall(r"`([A-Z_]+)`", section("Exit codes")))
