"""Named contexts: their commands, their file, and which cluster gets which token."""

import json
import os
import stat
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from quorumlog._base.runtime.system import environment_without_settings
from quorumlog._shared.permissions.tokens import chosen_token
from quorumlog.cli.context_file import Access, changing_contexts, contexts_path, load_contexts
from quorumlog.cli.main import run
from quorumlog.client import client as client_module
from quorumlog.errors import Unavailable
from quorumlog.testing import Cluster
from support.certificates import Issuer, flags_of, settings_of
from support.permissions import token_settings


@pytest.fixture
def quorumlog(tmp_path, monkeypatch, capsys):
    """Runs a command in an empty home, and returns its exit code and all its output."""
    monkeypatch.chdir(tmp_path)
    for name in os.environ.keys() - environment_without_settings().keys():
        monkeypatch.delenv(name)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "settings"))

    def command(line, *more):
        code = run([*line.split(), *more])
        return code, "".join(capsys.readouterr())

    return command


@pytest.fixture
def contexts(quorumlog):
    """prod has a token, and test has none."""
    for name in ("prod", "other"):
        Path(f"{name}.token").write_text(f"of-{name}\n")
    assert quorumlog("context add prod --server prod:1 --token-file prod.token")[0] == 0
    assert quorumlog("context add test --server test:1 --server test:2")[0] == 0


@pytest.fixture
def clients(monkeypatch):
    """The servers, token and authorities of each client. None of them connects."""
    made = []

    def record(*servers, token, tls, **settings):
        token = chosen_token(token)
        made.append((",".join(servers), token, *([Path(tls.ca).name] if tls else [])))
        raise Unavailable("not connected")

    monkeypatch.setattr(client_module, "AsyncClient", record)
    return made


@pytest.mark.usefixtures("contexts")
def test_contexts_are_listed_used_replaced_and_removed(quorumlog, tmp_path):
    assert quorumlog("context use prod") == (0, "context prod is current\n")
    assert [line.split() for line in quorumlog("context list")[1].splitlines()[1:]] == [
        ["prod", "*", "prod:1", "-", f"{tmp_path}/prod.token"],
        ["test", "test:1,test:2", "-", "-"],
    ]
    assert "of-prod" not in contexts_path().read_text()
    assert "pass --replace" in quorumlog("context add prod --server new:1")[1]
    assert quorumlog("context add prod --server file:data --replace")[0] == 0
    listed = json.loads(quorumlog("context list --json")[1])[0]
    assert (listed["current"], listed["token_file"]) == (True, None)
    assert listed["servers"] == [f"file:{tmp_path}/data"]
    assert quorumlog("context use --none") == (0, "no context is current\n")
    quorumlog("context use prod")
    assert "no context is current" in quorumlog("context remove prod")[1]
    assert (load_contexts().current, list(load_contexts().by_name)) == (None, ["test"])


@pytest.mark.usefixtures("contexts")
@pytest.mark.parametrize(
    ("current", "variables", "flags", "expected"),
    [
        ("--none", "", "", ("127.0.0.1:7400", "")),
        ("--none", "TOKEN=env TLS_CA=env", "", ("127.0.0.1:7400", "env", "env")),
        ("prod", "", "", ("prod:1", "of-prod")),
        ("prod", "SERVER=, TOKEN= CONTEXT=", "", ("prod:1", "of-prod")),
        ("prod", "", "--server flag:1", ("flag:1", "")),
        ("prod", "SERVER=env:1", "", ("env:1", "")),
        ("prod", "SERVER=env:1 TOKEN=env CONTEXT=test", "", ("env:1", "env")),
        (
            "prod",
            "TOKEN=env TLS_CA=env",
            "--server flag:1 --tls-ca flag",
            ("flag:1", "env", "flag"),
        ),
        ("prod", "SERVER=env:1 TLS_CA=env", "--tls-ca=", ("env:1", "")),
        ("prod", "CONTEXT=test", "", ("test:1,test:2", "")),
        ("prod", "SERVER=env:1 TOKEN=env TLS_CA=env", "--context test", ("test:1,test:2", "")),
        ("test", "CONTEXT=test TOKEN=env", "--context prod", ("prod:1", "of-prod")),
        ("test", "", "--context prod --token-file other.token", ("prod:1", "of-other")),
        ("prod", "", "--context prod --server flag:1", "exclude each other"),
        ("prod", "TOKEN=env", "", "QUORUMLOG_TOKEN may belong to context prod or"),
        ("prod", "TLS_CA=env", "", "QUORUMLOG_TLS_CA may belong"),
        ("--none", "CONTEXT=test", "--token-file other.token", "--token-file may belong"),
        ("prod", "CONTEXT=typo", "", "'typo' does not exist: use one of prod, test"),
        ("prod", "", "--context=", "'' does not exist"),
    ],
)
def test_a_cluster_gets_only_its_own_credentials(
    quorumlog, clients, monkeypatch, current, variables, flags, expected
):
    quorumlog(f"context use {current}")
    for each in variables.split():
        monkeypatch.setenv(*f"QUORUMLOG_{each}".split("="))
    code, output = quorumlog(f"topic list {flags}")
    if isinstance(expected, str):
        assert (code, clients) == (2, [])
        assert expected in output
    else:
        assert clients == [expected]


@pytest.mark.usefixtures("contexts")
def test_use_says_that_the_environment_takes_precedence(quorumlog, monkeypatch):
    monkeypatch.setenv("QUORUMLOG_SERVER", "env:1")
    assert "QUORUMLOG_SERVER is set" in quorumlog("context use prod")[1]


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("add a/b --server a:1", "not a valid context name"),
        ("add a --server nonsense", "HOST:PORT"),
        ("add a --server memory:", "not memory:"),
        ("add a --server a:1 --tls-cert c", "--tls-ca and --tls-key"),
        ("add a --server a:1 --tls-ca qlt_secret", "does not exist"),
        ("add a --server a:1 --token-file qlt_secret", "cannot be read"),
        ("use a", "does not exist"),
        ("use", "either a CONTEXT or --none"),
        ("remove a", "does not exist"),
    ],
)
def test_wrong_input_changes_nothing(quorumlog, line, message):
    code, output = quorumlog(f"context {line}")
    assert (code, contexts_path().exists()) == (2, False)
    assert message in output
    assert "qlt_secret" not in output


def with_context(members, current=None):
    return json.dumps({"version": 1, "current": current, "contexts": {"a": members}}).encode()


@pytest.mark.usefixtures("contexts")
@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (b"", "not JSON"),
        (b'{"version": 1,\n"contexts": }', "line 2 column 13"),
        (b"\xff\xff\xff", "utf-8"),
        (b"[]", "must be an object"),
        (b'{"version": 2, "contexts": {}}', "its version is 2"),
        (with_context({"servers": []}), 'context a must have "servers"'),
        (with_context({"servers": ["a:1"], "tls-ca": "x"}), "unknown member 'tls-ca'"),
        (with_context({"servers": ["a:1"], "token_file": 0}), "token_file of context a"),
        (with_context({"servers": ["a:1"]}, ["b"]), "current context ['b'] does not exist"),
    ],
)
def test_a_damaged_file_is_explained_and_kept(quorumlog, clients, content, cause):
    contexts_path().write_bytes(content)
    for line in ("topic list", "context list", "context add b --server b:1"):
        code, output = quorumlog(line)
        assert code == 2
        assert cause in output
        assert str(contexts_path()) in output
    assert contexts_path().read_bytes() == content
    quorumlog("topic list --server flag:1")
    assert clients == [("flag:1", "")]


@pytest.mark.usefixtures("contexts")
def test_only_the_user_can_change_the_file(quorumlog):
    path = contexts_path()
    assert [stat.S_IMODE(each.stat().st_mode) for each in (path, path.parent)] == [0o600, 0o700]
    path.chmod(0o666)
    assert f"chmod 600 {path}" in quorumlog("context list")[1]


@pytest.mark.usefixtures("contexts")
def test_a_linked_file_stays_linked(quorumlog, tmp_path):
    target = contexts_path().rename(tmp_path / "linked.json")
    contexts_path().symlink_to(target)
    quorumlog("context use test")
    assert json.loads(target.read_text())["current"] == "test"


@pytest.mark.usefixtures("quorumlog")
def test_concurrent_changes_lose_nothing():
    def add(number):
        with changing_contexts() as contexts:
            contexts.by_name[f"c{number}"] = Access(["a:1"])

    with ThreadPoolExecutor(8) as threads:
        list(threads.map(add, range(8)))
    assert len(load_contexts().by_name) == 8


@pytest.mark.slow
def test_the_suite_does_not_see_the_contexts_of_the_developer(tmp_path):
    for name in ("quorumlog/contexts.json", "go/env"):
        (tmp_path / name).parent.mkdir()
        (tmp_path / name).touch()
    (tmp_path / "test_inner.py").write_text(
        "import os\n"
        "def test():\n"
        "    assert os.listdir(os.environ['XDG_CONFIG_HOME']).count('go') == 1\n"
        "    assert 'quorumlog' not in os.listdir(os.environ['XDG_CONFIG_HOME'])\n"
        "    assert 'QUORUMLOG_CONTEXT' not in os.environ\n"
    )
    variables = {"XDG_CONFIG_HOME": str(tmp_path), "QUORUMLOG_CONTEXT": "prod"}
    variables["PYTHONPATH"] = str(Path(__file__).parents[1])
    command = [sys.executable, "-m", "pytest", "-q", "-p", "conftest", "test_inner.py"]
    subprocess.run(command, cwd=tmp_path, env=os.environ | variables, check=True)


@pytest.mark.slow
@pytest.mark.cluster
def test_a_context_reaches_a_cluster_with_tls_and_tokens(quorumlog, tmp_path, monkeypatch):
    issuer = Issuer(tmp_path / "tls")
    with Cluster(1, **settings_of(issuer.node), **token_settings(tmp_path)) as cluster:
        Path("token").write_text(cluster.client().permissions.create_token("ann"))
        add = f"context add prod --server {cluster.servers[0]} --token-file token"
        assert quorumlog(add, *flags_of(issuer.client))[0] == 0
        quorumlog("context use prod")
        monkeypatch.chdir("/")
        assert json.loads(quorumlog("whoami --json")[1])["principal"] == "ann"
