"""Paths that a program gives: resolved once, whatever the working directory is afterwards."""

import os
from collections.abc import Callable
from datetime import date
from pathlib import Path

import pytest

import quorumlog
from quorumlog._base.runtime.system import absolute_path
from quorumlog.discovery.keyring import GossipKeys
from quorumlog.errors import ConfigError
from quorumlog.log.segments.key_ring import KeyRing, write_new_key
from quorumlog.server.node.config import NodeConfig, load_config

DAY = date(2026, 12, 1)


@pytest.fixture
def elsewhere(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[], None]:
    """Begins in ``tmp_path/here``; the function that it gives changes to another directory."""
    for name in ("here", "there", "home"):
        (tmp_path / name).mkdir()
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path / "here")
    return lambda: monkeypatch.chdir(tmp_path / "there")


def test_a_log_opened_by_a_relative_path_stays_in_its_directory_after_chdir(
    tmp_path: Path, elsewhere: Callable[[], None]
) -> None:
    with quorumlog.open("data", segment_bytes=4096) as log:
        elsewhere()
        for _ in range(100):
            log.append(b"x" * 100)
    assert os.listdir(tmp_path / "there") == []
    with quorumlog.open(tmp_path / "here" / "data") as log:
        assert log.end_offset == 100


async def test_a_relative_path_is_resolved_before_the_log_is_awaited(
    tmp_path: Path, elsewhere: Callable[[], None]
) -> None:
    opening = quorumlog.open_async("data")
    elsewhere()
    async with opening as log:
        await log.append(b"x")
    assert (tmp_path / "here" / "data").is_dir()
    assert os.listdir(tmp_path / "there") == []


def test_a_follower_of_a_relative_path_reads_new_segments_after_chdir(
    elsewhere: Callable[[], None],
) -> None:
    with quorumlog.open("data", segment_bytes=4096) as log, quorumlog.follow("data") as follower:
        elsewhere()
        for _ in range(100):
            log.append(b"x" * 100)
        assert len(list(follower.read())) == 100


def test_a_follower_loads_a_relative_key_file_again_after_chdir(
    tmp_path: Path, elsewhere: Callable[[], None]
) -> None:
    key_file = tmp_path / "here" / "keys.toml"
    write_new_key("keys.toml", "first", DAY)
    with quorumlog.open("data", keys="keys.toml") as log:
        log.append(b"1")
    with quorumlog.follow("data", keys="keys.toml") as follower:
        assert len(list(follower.read())) == 1
        elsewhere()
        write_new_key(key_file, "second", DAY)
        with quorumlog.open(tmp_path / "here" / "data", keys=key_file) as log:
            log.append(b"2")
        assert len(list(follower.read())) == 2


def test_every_path_of_a_node_is_absolute_and_home_is_expanded(
    tmp_path: Path, elsewhere: Callable[[], None]
) -> None:
    Path("node.toml").write_text('gossip_keys = "gossip.json"\nname = "n"\n')
    config = load_config(
        {"data_dir": "~/node"}, {"QUORUMLOG_KEYS": "keys.toml", "QUORUMLOG_CONFIG": "node.toml"}
    )
    here, home = str(tmp_path / "here"), str(tmp_path / "home")
    expected = (f"{home}/node", f"{here}/keys.toml", f"{here}/gossip.json")
    assert (config.data_dir, config.keys, config.gossip_keys) == expected
    assert NodeConfig(data_dir=Path("data")).data_dir == f"{here}/data"
    assert NodeConfig().data_dir == f"{here}/quorumlog-data"
    assert NodeConfig().keys == ""


def test_gossip_keys_are_refreshed_through_a_link_that_points_elsewhere(tmp_path: Path) -> None:
    """How Kubernetes updates the files of a mounted secret."""
    keys = {"old": "b2xkLW9sZC1vbGQtb2xkLQ==", "new": "bmV3LW5ldy1uZXctbmV3LQ=="}
    for version, key in keys.items():
        (tmp_path / version).mkdir()
        path = tmp_path / version / "gossip.json"
        path.write_text(f'["{key}"]')
        path.chmod(0o600)
    link = tmp_path / "data"
    link.symlink_to("old")
    ring = GossipKeys.load(str(link / "gossip.json"))
    (tmp_path / "next").symlink_to("new")
    (tmp_path / "next").rename(link)
    (tmp_path / "old" / "gossip.json").unlink()
    assert ring.refresh()
    assert ring.keys == (b"new-new-new-new-",)


def test_home_is_expanded_unless_only_a_directory_of_that_name_exists(
    tmp_path: Path, elsewhere: Callable[[], None]
) -> None:
    """Release 0.1 made a directory with the name ``~``: its records are found again."""
    home, literal = str(tmp_path / "home"), str(tmp_path / "here" / "~")
    assert absolute_path("path", "~/data") == f"{home}/data"
    (tmp_path / "here" / "~" / "data").mkdir(parents=True)
    assert absolute_path("path", "~/data") == f"{literal}/data"
    (tmp_path / "home" / "data").mkdir()
    assert absolute_path("path", "~/data") == f"{home}/data"


def test_a_path_behind_a_link_and_dots_is_resolved_as_the_kernel_does(
    tmp_path: Path, elsewhere: Callable[[], None]
) -> None:
    (tmp_path / "there" / "deep").mkdir()
    Path("link").symlink_to(tmp_path / "there" / "deep")
    with quorumlog.open("link/../data") as log:
        log.append(b"x")
    assert (tmp_path / "there" / "data").is_dir()


@pytest.mark.parametrize("path", ["", "a\0b", 3])
def test_the_error_for_an_invalid_path_names_the_argument(path: object) -> None:
    with pytest.raises(ConfigError, match="path must be"):
        quorumlog.open(path)


def test_a_relative_path_in_a_directory_that_was_removed_is_refused(
    tmp_path: Path, elsewhere: Callable[[], None]
) -> None:
    os.rmdir(tmp_path / "here")
    with pytest.raises(ConfigError, match="give an absolute path"):
        quorumlog.open("data")
    with pytest.raises(ConfigError, match="give an absolute path"):
        KeyRing.load("keys.toml")
