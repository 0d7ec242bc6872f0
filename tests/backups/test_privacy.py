"""A backup, a restore or an import is no more readable than its source or its target."""

import os
import stat

import pytest

import quorumlog
from quorumlog._base.runtime.system import SystemDisk
from quorumlog.cli.main import run
from quorumlog.errors import UnusableDirectory


@pytest.fixture(autouse=True)
def usual_umask():
    before = os.umask(0o022)
    yield
    os.umask(before)


@pytest.fixture
def log(tmp_path):
    with quorumlog.open(tmp_path / "parent/log") as opened:
        opened.append(b"secret")
    return tmp_path / "parent/log"


@pytest.fixture(scope="module")
def sources(tmp_path_factory):
    root = tmp_path_factory.mktemp("sources")
    before = os.umask(0o022)
    quorumlog.open(root / "log").close()
    quorumlog.backup(root / "log", root / "log-backup")
    with quorumlog.connect(root / "node", exclusive=True) as client:
        client.create_topic("t")
    quorumlog.back_up_node(root / "node", root / "node-backup")
    assert (
        run(["cluster", "backup", f"{root}/cluster", f"--server=file:{root}/node?exclusive=1"]) == 0
    )
    os.umask(before)
    return root


def mode_of(path):
    return stat.S_IMODE(path.stat().st_mode)


def copy_with(line, source, target):
    if line == "client.backup":
        with quorumlog.connect(source, exclusive=True) as client:
            client.backup(target)
    else:
        assert run(line.format(source, target).split()) == 0


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "line"),
    [
        ("log", "backup {} {}"),
        ("log", "import {} --topic t --data-dir {}"),
        ("log-backup", "restore {} {}"),
        ("node", "backup {} {}"),
        ("node", "client.backup"),
        ("node", "cluster backup --server file:{}?exclusive=1 {}"),
        ("node-backup", "restore {} {}"),
        ("node-backup", "restore {} {} --partition t/0"),
        ("cluster", "cluster restore {} {}"),
    ],
)
def test_each_copy_is_as_private_as_its_source_and_its_target(sources, tmp_path, name, line):
    source = sources / name
    source.chmod(0o700)
    copy_with(line, source, tmp_path / "of-private")
    assert mode_of(tmp_path / "of-private") == 0o700
    (tmp_path / "public").mkdir()
    copy_with(line, source, tmp_path / "public")
    folder = "public/logs" if line.startswith("cluster backup") else "public"
    assert mode_of(tmp_path / folder) == 0o700

    source.chmod(0o755)
    (tmp_path / "private").mkdir(0o700)
    copy_with(line, source, tmp_path / "private")
    assert mode_of(tmp_path / "private") == 0o700


@pytest.mark.parametrize(
    ("closed", "mode", "expected"),
    [
        (".", 0o755, 0o755),
        (".", 0o750, 0o750),
        (".", 0o711, 0o700),
        ("..", 0o700, 0o700),
        ("..", 0o711, 0o755),
        ("segment", 0o600, 0o700),
    ],
)
def test_only_those_who_can_read_the_records_can_enter_the_copy(
    log, tmp_path, closed, mode, expected
):
    (next(log.glob("*.log")) if closed == "segment" else log / closed).chmod(mode)
    quorumlog.backup(log, tmp_path / "copy")
    assert mode_of(tmp_path / "copy") == expected


def test_a_private_target_stays_so_after_a_failure_and_a_replacement(log, tmp_path):
    target = tmp_path / "copy"
    target.mkdir(0o700)
    with pytest.raises(UnusableDirectory):
        quorumlog.backup(log.parent, target)
    for _ in range(2):
        quorumlog.backup(log, target)
        assert mode_of(target) == 0o700


def test_a_copy_of_data_that_is_in_no_directory_is_only_for_its_owner(tmp_path):
    with quorumlog.connect("memory:") as client:
        client.backup(tmp_path / "copy")
    assert mode_of(tmp_path / "copy") == 0o700


def test_a_file_system_without_modes_causes_only_a_warning(log, tmp_path, monkeypatch, caplog):
    def refuse(*_):
        raise PermissionError

    monkeypatch.setattr(SystemDisk, "restrict_access", refuse)
    quorumlog.backup(log, tmp_path / "copy")
    assert "copy_may_be_public" in caplog.text
