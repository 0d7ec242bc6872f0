"""``quorumlog certs``."""

import json
import stat
from pathlib import Path

import pytest

from cli.runner import invoke
from quorumlog import ConfigError, Tls
from quorumlog._shared.net.tls.certificates import Certificates, NodeCertificates


def files(directory: Path, name: str) -> Tls:
    return Tls(
        ca=directory / "ca.pem", cert=directory / f"{name}.pem", key=directory / f"{name}.key"
    )


def test_without_options_it_creates_certificates_for_this_machine(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert invoke(None, "certs").out.splitlines() == [
        "certs/ca.pem: the authority, which is new",
        "certs/node.pem, certs/node.key: a node at localhost, 127.0.0.1, ::1",
        "certs/client.pem, certs/client.key: a client",
    ]
    directory = tmp_path / "certs"
    for host in ("localhost", "127.0.0.1", "::1"):
        NodeCertificates(files(directory, "node"), host=host)
    assert Certificates(files(directory, "client")).own_problem() == ""
    assert {path.name: stat.S_IMODE(path.stat().st_mode) for path in directory.iterdir()} == {
        f"{name}.{kind}": permissions
        for name in ("ca", "node", "client")
        for kind, permissions in (("pem", 0o644), ("key", 0o600))
    }


def test_a_second_call_keeps_the_authority_and_replaces_the_certificate(tmp_path, foreign):
    invoke(None, "certs", str(tmp_path), "--node", "a=a.example")
    ca = tmp_path / "ca.pem"
    both = Path(foreign.node.ca).read_bytes() + ca.read_bytes()
    ca.write_bytes(both)
    outcome = invoke(None, "certs", str(tmp_path), "--node", "a=b.example, 10.0.0.1", "--json")
    assert json.loads(outcome.out)["certificates"][0]["hosts"] == ["b.example", "10.0.0.1"]
    assert ca.read_bytes() == both
    NodeCertificates(files(tmp_path, "a"), host="10.0.0.1")
    with pytest.raises(ConfigError, match=r"not valid for the host a\.example"):
        NodeCertificates(files(tmp_path, "a"), host="a.example")


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--client", "ca"], "differ from 'ca'"),
        (["--client", "../other"], "not '../other'"),
        (["--node", "a=host:7400"], "without a port, not 'host:7400'"),
        (["--node", "a="], "not ''"),
        (["--node", "a", "--client", "a"], "not 'a' twice"),
    ],
)
def test_wrong_options_write_nothing(tmp_path, options, message):
    outcome = invoke(None, "certs", str(tmp_path / "certs"), *options)
    assert (outcome.code, list(tmp_path.iterdir())) == (2, [])
    assert message in outcome.err


def test_an_authority_without_its_key_is_not_replaced(ours):
    directory = ours.authority.directory
    (directory / "ca.key").unlink()
    before = ours.authority.path.read_bytes()
    outcome = invoke(None, "certs", str(directory))
    assert (outcome.code, ours.authority.path.read_bytes()) == (2, before)
    assert "restore them, or choose another directory" in outcome.err
