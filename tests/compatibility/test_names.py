"""The names, flags and calls that the last release's user docs show exist, or their removal is
listed. Each listed break has its upgrade step in the changelog."""

import re
from functools import cache

import pytest

from compatibility.names import offered, released
from compatibility.released_docs import BREAKS, pages, upgrade_steps
from docs.examples import ROOT


@cache
def shown():
    """The names of the release that a page has in its blocks or in backticks."""
    code = [
        "\n".join(re.findall(r"```.*?```|`[^`\n]+`", text, re.DOTALL)) for text in pages().values()
    ]

    @cache
    def pages_with(pattern):
        return {number for number, text in enumerate(code) if re.search(pattern, text)}

    return {
        name
        for name, patterns in released().items()
        if set.intersection(*map(pages_with, patterns))
    }


def missing_in(present):
    """If a class or a command is gone, its members and flags are not named too. The members of a
    class that no page names only have to be those of any class."""
    members = {part for name in present for part in re.findall(r"\.\w+(?:\(\w+=\))?$", name)}
    missing = set()
    for name in shown() - present:
        owners = [name[: found.start()] for found in re.finditer(r"[.( ?]", name)]
        gone = [each for each in owners if each in released() and each not in present]
        if shown().intersection(gone):
            continue
        if not gone or name.removeprefix(gone[0]) not in members:
            missing.add(name)
    return sorted(missing)


def test_exactly_the_listed_names_are_gone():
    listed = sorted(name for each in BREAKS for name in each.names)
    missing = missing_in(set(offered()))
    assert missing == listed, "\n".join(["these names are gone:", *missing])


@pytest.mark.parametrize(
    "name",
    [
        "quorumlog.connect",
        "quorumlog.Client.consumer",
        "quorumlog.Client.consumer(follow=)",
        "quorumlog.open_event_store(types=)",
        "quorumlog.ConsumedRecord.offset",
        "quorumlog.eventstore.Query",
        "quorumlog.NodeConfig.memory_bytes",
        "quorumlog.TopicConfig.retention_ms",
        "QUORUMLOG_SERVER",
        "quorumlog topic trim",
        "quorumlog produce --key-field",
        "quorumlog.v1.Records/Append",
        "POST /v1/topics/{topic}/records",
        "GET /v1/topics/{topic}/records?limit",
        "GET /readyz",
    ],
)
def test_the_loss_of_each_kind_of_name_is_noticed(name):
    is_lost = re.compile(rf"{re.escape(name)}($|[.( ?])").match
    assert missing_in({each for each in released() if not is_lost(each)}) == [name]


def test_a_name_that_no_page_shows_can_go():
    name = "quorumlog.peer.v1.Peer/AcceptLoss"
    assert missing_in(released().keys() - {name}) == []
    assert name in released()


def test_each_break_names_what_it_breaks_and_has_its_step_in_the_changelog():
    steps = upgrade_steps((ROOT / "CHANGELOG.md").read_text("utf-8"))
    assert [each.step for each in BREAKS if not (each.names or each.edits)] == []
    assert [each.step for each in BREAKS if not (each.step and each.step in steps)] == []


def test_only_the_upgrade_steps_of_the_newest_release_count():
    newest = "# Changelog\n## 2\n### Upgrade steps\n#### Part\nnew\n### Fixed\nfix\n"
    older = "## 1\n### Upgrade steps\nold\n"
    assert upgrade_steps(newest + older) == "\n#### Part\nnew\n"
    assert upgrade_steps("# Changelog\n## 2\n" + older) == ""
