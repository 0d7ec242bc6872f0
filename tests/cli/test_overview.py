"""The list of commands in ``quorumlog --help``."""

import re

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
