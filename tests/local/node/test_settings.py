"""The ``quorumlog.toml`` of a directory means the same in both modes."""

import warnings
from dataclasses import fields
from datetime import date

import pytest

import quorumlog
from quorumlog.local.ignored_settings import ONLY_FOR_SERVE
from quorumlog.local.node.settings import config_of
from quorumlog.log.segments.key_ring import write_new_key
from quorumlog.server.node.config import NodeConfig

PATHS = ["keys", "audit_log", "object_storage"]
MODES = [True, pytest.param(False, marks=pytest.mark.slow)]


@pytest.fixture
def data(tmp_path, monkeypatch):
    """A directory for the data, below the working directory of the program."""
    (tmp_path / "app/data").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "app")
    return tmp_path / "app/data"


def set_to(data, **settings):
    lines = (f"{name} = {value!r}\n" for name, value in settings.items())
    (data / "quorumlog.toml").write_text("".join(lines))


@pytest.mark.parametrize("name", PATHS)
def test_a_relative_path_begins_at_the_directory(data, name):
    set_to(data, **{name: "mine"})
    assert getattr(config_of(str(data)), name) == f"{data}/mine"


@pytest.mark.parametrize("exclusive", MODES)
def test_both_modes_find_the_key_file_beside_the_directory(data, exclusive):
    write_new_key(str(data.parent / "keys.toml"), None, date(2026, 1, 1))
    set_to(data, keys="../keys.toml")
    with quorumlog.connect(data, exclusive=exclusive) as client:
        client.table("config").put("mode", b"fast")
        assert client.table("config").get("mode").value == b"fast"


@pytest.mark.parametrize("name", PATHS)
def test_a_program_keeps_what_it_has_in_its_working_directory(data, name, caplog):
    for folder in (data, data.parent):
        (folder / "mine").touch()
    set_to(data, **{name: "mine"})
    assert getattr(config_of(str(data)), name) == f"{data.parent}/mine"
    assert "write an absolute path" in caplog.text


def test_a_program_keeps_the_folder_for_its_audit_log(data):
    (data.parent / "logs").mkdir()
    set_to(data, audit_log="logs/audit")
    assert config_of(str(data)).audit_log == f"{data.parent}/logs/audit"


def test_urls_and_absolute_paths_stay(data, monkeypatch):
    monkeypatch.setenv("HOME", "/home/me")
    set_to(data, keys="~/keys", audit_log="/audit", object_storage="s3://bucket/folder")
    config = config_of(str(data))
    assert [getattr(config, name) for name in PATHS] == [
        "/home/me/keys",
        "/audit",
        "s3://bucket/folder",
    ]


@pytest.mark.parametrize("exclusive", MODES)
def test_the_program_is_warned_once_of_ignored_settings(data, exclusive):
    set_to(data, kafka="127.0.0.1:9092", http="auto", data_dir="other", scrub_bytes_s=0)
    with pytest.warns(RuntimeWarning, match="ignored .*: kafka, http, data_dir") as shown:
        clients = [quorumlog.connect(data, exclusive=exclusive) for _ in range(2)]
    assert [each.filename for each in shown] == [__file__]
    for client in clients:
        with client:
            assert client.list_topics() == []


def test_the_warning_is_no_error(data):
    set_to(data, rack="a")
    with warnings.catch_warnings(record=True) as shown:
        warnings.simplefilter("error")
        quorumlog.connect(data, exclusive=True).close()
    assert "rack" in str(shown[0].message)


@pytest.mark.parametrize("is_for_serve", [False, True])
def test_a_file_for_serve_and_settings_that_are_off_get_no_warning(data, is_for_serve):
    settings = {"data_dir": str(data), "http": "auto"} if is_for_serve else {"http": "off"}
    set_to(data, **settings)
    with warnings.catch_warnings(record=True) as shown:
        warnings.simplefilter("always")
        quorumlog.connect(data, exclusive=True).close()
    assert not shown


def test_each_setting_is_used_or_warned_of():
    assert {each.name for each in fields(NodeConfig)} ^ ONLY_FOR_SERVE == {
        *PATHS,
        *("name", "log_level", "initial_feature_level", "election_timeout_ms", "heartbeat_ms"),
        *("segment_bytes", "fsync_interval_ms", "retention_interval_ms", "max_record_bytes"),
        *("scrub_bytes_s", "compaction_bytes_s", "disk_reserve_bytes", "object_cache_bytes"),
        "memory_bytes",
    }
