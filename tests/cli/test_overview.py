"""The list of commands in ``quorumlog --help``."""

import re
from collections.abc import Iterator

import click
import pytest

from quorumlog.cli.main import cli, run


def test_the_help_begins_with_the_most_used_commands_and_lists_each_once(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert run(["--help"]) == 0
    _, _, lists = capsys.readouterr().out.partition("Most used commands:\n")
    listed = re.findall(r"^  ([a-z-]+)  +[A-Z]", lists, re.MULTILINE)
    assert listed[:5] == ["dev", "serve", "topic", "produce", "consume"]
    assert sorted(listed) == sorted(cli.commands)


def groups(group: click.Group, *path: str) -> Iterator[tuple[str, ...]]:
    yield path
    for name, command in group.commands.items():
        if isinstance(command, click.Group):
            yield from groups(command, *path, name)


@pytest.mark.parametrize("path", list(groups(cli)), ids=" ".join)
def test_no_summary_is_cut_off_in_a_terminal_of_80_columns(
    path: tuple[str, ...], capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    assert run([*path, "--help"]) == 0
    lists = re.split(r"[Cc]ommands:\n", capsys.readouterr().out, maxsplit=1)[1]
    assert [line for line in lists.splitlines() if line.endswith("...")] == []
