"""Only the commands that store something create the directory of a ``file:`` address."""

import os
import shlex

import click
import pytest

from cli.runner import invoke
from quorumlog.cli.main import cli
from support.command_line import succeed

NEEDS_DATA = """
can-i read topic:t
checkpoint delete t c
checkpoint list t
checkpoint set t c --to 0
cluster add n
cluster backup ../backups
cluster balance
cluster can-stop n
cluster cancel-moves
cluster check-objects
cluster clients
cluster drain n
cluster members
cluster move t 0 --to n
cluster raise-level
cluster recover-partitions
cluster remove n --yes
cluster scrub
cluster accept-loss t 0
cluster settings
cluster status
cluster transfer t 0
consume t
dead-letters discard g --topic t --yes
dead-letters list g --topic t
dead-letters redrive g --topic t
debug bundle ../bundle.zip
elect e
group delete g --yes
group skip g --topic t --partition 0 --offset 0
queue accept-loss g --topic t
group describe g
group drop-topic g --topic t --yes
group list
group reset g --topic t --to earliest --dry-run
kv delete t k
kv get t k
kv history t k
kv list t
kv watch t
lock l
permissions list
permissions subjects
produce t
queue describe g
quota delete prefix:a
quota list
stream list t
stream read t
token list
topic alter t --partitions 2
topic delete t --yes
topic describe t
topic list
topic purge t --yes
topic scavenge t
topic trim t --partition 0 --before 1
topic undelete t
transaction abort id --yes
transaction list
whoami
""".strip().splitlines()

READS_FILES = """
backup data copy
cluster backups data
cluster recover --data-dir data --yes
cluster restore backups data
context list
import logs --data-dir data
log dump data
log repair data
log verify data
restore copy data
token recover data
""".strip().splitlines()

CREATES = """
cluster settings --keep-deleted-s 60
elect e --once -- true
kv cas t k v --if-absent
kv put t k v
lock l -- true
permissions allow app read topic:t
quota set prefix:a --partitions 5
token create app
topic create t
""".strip().splitlines()

CREATES_WITH_MORE_INPUT = {"outbox relay", "topic restore", "work"}
CREATES_AS_PERMISSIONS_ALLOW = {
    *(f"permissions {verb}" for verb in ("deny", "disable", "enable", "remove")),
    "token revoke",
}
USES_NO_ADDRESS = {
    *("certs", "completion", "dev", "log new-key", "serve"),
    *(f"context {verb}" for verb in ("add", "remove", "use")),
}


def names_of(group, prefix=""):
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        if isinstance(command, click.Group):
            yield from names_of(command, f"{prefix}{name} ")
        else:
            yield prefix + name


def test_each_command_is_in_one_of_the_lists():
    lines = [*NEEDS_DATA, *READS_FILES, *CREATES, *CREATES_WITH_MORE_INPUT]
    lines += [*CREATES_AS_PERMISSIONS_ALLOW, *USES_NO_ADDRESS]
    unlisted = [
        name
        for name in names_of(cli)
        if not any(f"{line} ".startswith(f"{name} ") for line in lines)
    ]
    assert not unlisted


@pytest.fixture
def here(tmp_path, monkeypatch):
    (tmp_path / "here").mkdir()
    monkeypatch.chdir(tmp_path / "here")
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "here"))
    return tmp_path / "here"


@pytest.mark.parametrize("line", NEEDS_DATA)
def test_a_command_that_needs_data_says_that_there_is_none(here, line):
    outcome = invoke(None, *shlex.split(line), "--server", "file:data", stdin=b"record\n")
    assert not os.listdir()
    if not line.startswith("debug bundle"):  # it has the error inside
        assert outcome.code not in (0, 2)
        assert f"{here}/data does not exist" in outcome.err


@pytest.mark.parametrize("line", READS_FILES)
def test_a_command_that_reads_files_creates_none(here, line):
    assert "No such option" not in invoke(None, *shlex.split(line)).err
    assert not os.listdir()


@pytest.mark.slow
@pytest.mark.parametrize("line", CREATES)
def test_a_command_that_stores_something_creates_the_directory(here, line):
    succeed([f"file:{here}/data?exclusive=1"], *shlex.split(line))
    assert (here / "data" / "node.json").exists()
