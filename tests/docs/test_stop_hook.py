"""The stop hook of the systemd unit in the manual, with TLS and permissions."""

import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from quorumlog import Client, Rule
from quorumlog.node.config import unknown_variables
from quorumlog.testing import Cluster
from support.certificates import Issuer, environment_of, settings_of

PAGE = (Path(__file__).parents[2] / "docs/operations/service.md").read_text("utf-8")


def run_hook(environment: dict[str, str]) -> "subprocess.CompletedProcess[str]":
    (line,) = re.findall(r"^ExecStop=(.*)", PAGE, re.MULTILINE)
    line = line.replace("%H", "node-1").replace("$$", "$")
    line = line.replace("/usr/local/bin/quorumlog", f"{sys.executable} -m quorumlog")
    return subprocess.run(shlex.split(line), env=environment, capture_output=True, text=True)


@pytest.mark.slow
def test_the_hook_asks_its_node_and_fails_visibly_without_a_permission(tmp_path: Path) -> None:
    issuer = Issuer(tmp_path)
    with Cluster(1, **settings_of(issuer.node)) as cluster:
        with Client(*cluster.servers, tls=issuer.client) as client:
            token = client.permissions.create_token("stop")
            other = client.permissions.create_token("other")
            client.permissions.add(*Rule.operator("client"), Rule("stop", "describe", "cluster"))
            client.permissions.enable()
        values = environment_of(issuer.node)
        values |= {"QUORUMLOG_SERVER": cluster.servers[0], "QUORUMLOG_TOKEN": token}
        environment = {name: values[name] for name in re.findall(r"^(QUORUMLOG_\w+)=", PAGE, re.M)}
        assert unknown_variables(environment) == []

        asked = run_hook(environment | {"MAINPID": "1"})
        assert (asked.returncode, asked.stderr) == (0, "")
        assert asked.stdout.startswith("node-1 can be stopped")
        refused = run_hook(environment | {"MAINPID": "1", "QUORUMLOG_TOKEN": other})
        assert refused.returncode == 1
        assert "other may not describe cluster" in refused.stderr
    after_crash = run_hook(environment)
    assert (after_crash.returncode, after_crash.stdout) == (0, "")
