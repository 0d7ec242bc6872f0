"""A command that is given another kind of backup names the command that reads it."""

import re
import shlex

import pytest

import quorumlog
from quorumlog.backups import restore_node, restore_partition
from quorumlog.cli.main import run
from quorumlog.errors import UnusableDirectory

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def backups(tmp_path_factory):
    root = tmp_path_factory.mktemp("kinds") / "with space"
    quorumlog.open(root / "source").close()
    quorumlog.backup(root / "source", root / "log")
    with quorumlog.connect(root / "data", exclusive=True) as client:
        client.create_topic("t")
    quorumlog.back_up_node(root / "data", root / "node")
    assert (
        run(["cluster", "backup", f"{root}/cluster", f"--server=file:{root}/data?exclusive=1"]) == 0
    )
    return root


@pytest.mark.parametrize(
    ("kind", "line"),
    [
        ("cluster", "restore BACKUP DIR"),
        ("cluster", "restore BACKUP DIR --partition t/0"),
        ("cluster", "import BACKUP --topic t --data-dir DIR"),
        ("cluster", "log verify BACKUP"),
        ("node", "cluster restore BACKUP DIR"),
        ("node", "cluster backups BACKUP --verify"),
        ("node", "topic restore t BACKUP"),
        ("node", "import BACKUP --topic t --data-dir DIR"),
        ("log", "cluster restore BACKUP DIR"),
        ("log", "cluster backups BACKUP"),
        ("log", "restore BACKUP DIR --partition t/0"),
        ("data", "cluster backups BACKUP"),
        pytest.param("data", "restore BACKUP DIR", marks=pytest.mark.slow),
    ],
)
def test_the_named_command_works(backups, tmp_path, capsys, kind, line):
    paths = {"BACKUP": str(backups / kind), "DIR": str(tmp_path / "new")}
    assert run([paths.get(word, word) for word in line.split()]) == 1
    (advice,) = re.findall("`quorumlog (.*?)`", capsys.readouterr().err)
    assert run(shlex.split(advice)) == 0


def test_the_functions_and_a_url_name_the_command_too(backups, tmp_path, capsys):
    cluster, target = backups / "cluster", tmp_path / "new"
    for restore in (
        lambda: quorumlog.restore(cluster, target),
        lambda: restore_node([cluster], target),
        lambda: restore_partition(cluster, "t/0", target),
    ):
        with pytest.raises(UnusableDirectory, match="is a cluster backup: run `quorumlog cluster"):
            restore()
    assert run(["restore", "s3://backups/shop", "new"]) == 1
    assert "`quorumlog cluster restore s3://backups/shop new`" in capsys.readouterr().err
