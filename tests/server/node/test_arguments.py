"""Arguments of a wrong type for nodes, groups and backups are typed errors."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import quorumlog
from quorumlog import InMemoryGroup, KeyRing, NodeConfig, Replicated
from quorumlog.errors import ConfigError, InvalidArgument
from support.replicated_group import Ledger

give: Any = lambda value: value  # noqa: E731
"""Hide a wrong type from the type checker."""


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("listen", 7400),
        ("join", "127.0.0.1:7946"),
        ("join", [1]),
        ("name", None),
        ("segment_bytes", "1 GiB"),
        ("segment_bytes", None),
        ("bootstrap_expect", "3"),
        ("keys", 5),
    ],
)
def test_a_setting_of_a_wrong_type_is_an_error_with_its_name(name: str, value: object) -> None:
    with pytest.raises(ConfigError, match=name):
        NodeConfig(**{name: give(value)})


def replicated(**settings: object) -> Replicated:
    defaults = {"node": "a", "peers": {"a": "127.0.0.1:1"}, "data_dir": "data"}
    return Replicated(Ledger(), **give(defaults | settings))


@pytest.mark.parametrize(
    "use",
    [
        lambda: replicated(node=5),
        lambda: replicated(peers=["a"]),
        lambda: replicated(peers={"a": 7400}),
        lambda: replicated(peers={"a": "127.0.0.1:1", 5: "127.0.0.1:2"}),
        lambda: replicated(listen="somewhere"),
        lambda: replicated(data_dir=None),
        lambda: KeyRing(give({}), give("a")),
        lambda: quorumlog.restore_node([], "data"),
        lambda: quorumlog.restore_node("backup", "data"),
    ],
)
def test_an_argument_of_a_wrong_type_is_refused(
    use: Callable[[], object], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    with pytest.raises(InvalidArgument):
        use()
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("command", ["text", 5, None])
async def test_a_command_must_be_bytes(command: object) -> None:
    """``bytes(5)`` would be five zero bytes."""
    async with InMemoryGroup(Ledger()) as group:
        with pytest.raises(InvalidArgument, match="must be bytes"):
            await group.propose(give(command))
        with pytest.raises(InvalidArgument, match="timeout_s"):
            await group.propose(b"", timeout_s=give("soon"))
