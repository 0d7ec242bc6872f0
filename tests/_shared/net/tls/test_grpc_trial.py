"""Certificates that OpenSSL accepts, and gRPC does not."""

import subprocess
import sys
import threading
from types import SimpleNamespace

import pytest
from structlog.testing import capture_logs

from examples.local_cluster import free_address
from quorumlog import AsyncClient, ConfigError, Replicated, Unavailable
from quorumlog._shared.net.tls import certificates as module
from quorumlog._shared.net.tls import grpc_trial
from quorumlog._shared.net.tls.authority import Authority
from quorumlog._shared.net.tls.certificates import Certificates, NodeCertificates
from quorumlog.testing import MemoryNode
from support.certificates import EXPIRED, replace_certificate, settings_of
from support.openssl import OpenSsl
from support.replicated_group import Ledger

WAIT_S = 60
OTHER_DIGEST = "-sha3-256"
"""Nothing but a handshake tells that gRPC does not know it."""

KINDS = [(NodeCertificates, "node"), (Certificates, "client")]


@pytest.fixture
def openssl(tmp_path) -> OpenSsl:
    made = OpenSsl(tmp_path)
    made.issue("authority", "ca")
    return made


@pytest.mark.long
@pytest.mark.parametrize(("kind", "role"), KINDS)
@pytest.mark.parametrize(
    "key",
    ["P-521", "Ed25519", "Ed448", "secp256k1", pytest.param("RSA-PSS", marks=pytest.mark.slow)],
)
def test_a_key_that_grpc_cannot_use_is_named_and_replaces_no_other(openssl, kind, role, key):
    certificates = kind(openssl.issue(role, "own", "ca"))
    old, new = certificates.current(), openssl.issue(role, "own", "ca", key)
    assert certificates.current(WAIT_S) is old
    with pytest.raises(ConfigError, match=f"own.pem has a kind of key .*{key}: use") as raised:
        kind(new).try_with_grpc()
    assert certificates.refusal == str(raised.value)


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "role"), KINDS)
def test_the_keys_that_messages_recommend_work(openssl, kind, role):
    for authority, own in [("P-521", "RSA"), ("Ed25519", "P-384")]:
        openssl.issue("authority", "ca", key=authority)
        kind(openssl.issue(role, "own", "ca", own)).try_with_grpc()


@pytest.mark.parametrize(("kind", "role"), KINDS)
def test_the_key_of_an_authority_is_named(openssl, kind, role):
    openssl.issue("authority", "ca", key="secp256k1")
    with pytest.raises(ConfigError, match=r"an authority of .*own.pem has .*secp256k1"):
        kind(openssl.issue(role, "own", "ca")).try_with_grpc()


def test_a_short_key_is_named(openssl):
    with pytest.raises(ConfigError, match="its key is too short"):
        Certificates(openssl.issue("client", "own", "ca", "RSA-1024"))


def test_a_node_warns_of_a_further_authority_that_grpc_cannot_use(openssl, tmp_path):
    certificates = NodeCertificates(openssl.issue("node", "own", "ca"))
    openssl.issue("authority", "next", key="Ed448")
    (tmp_path / "ca.pem").write_bytes(openssl.read("ca.pem", "next.pem"))
    with capture_logs() as logs:
        certificates.reload()
    assert [each["event"] for each in logs] == ["authority_not_usable", "certificates_reloaded"]


@pytest.mark.slow
def test_the_command_certs_does_not_use_an_authority_that_grpc_refuses(openssl, tmp_path):
    Authority(tmp_path).try_with_grpc()
    openssl.issue("authority", "ca", key="secp256k1")
    done = subprocess.run(
        [sys.executable, "-m", "quorumlog", "certs", tmp_path], capture_output=True, text=True
    )
    assert "gRPC refuses the certificates of the authority" in " ".join(done.stderr.split())
    assert not (tmp_path / "node.pem").exists()


@pytest.mark.slow
async def test_only_the_handshake_finds_an_unknown_digest(openssl, tmp_path):
    openssl.issue("authority", "ca", key="RSA")
    node = openssl.issue("node", "node", "ca", more=OTHER_DIGEST)
    with pytest.raises(ConfigError, match=r"gRPC cannot use .*node\.pem"):
        await MemoryNode(**settings_of(node)).__aenter__()
    group = Replicated(
        Ledger(), node="a", peers={"a": free_address()}, data_dir=tmp_path / "a", tls=node
    )
    with pytest.raises(ConfigError, match=r"gRPC cannot use .*node\.pem"):
        await group.start()
    tls = openssl.issue("client", "client", "ca", more=OTHER_DIGEST)
    async with (
        MemoryNode(**settings_of(openssl.issue("node", "node", "ca"))) as good,
        AsyncClient(good.address, tls=tls, connect_timeout_s=1) as client,
    ):
        with pytest.raises(Unavailable, match=r"gRPC cannot use .*client\.pem"):
            await client.list_topics()


async def test_a_node_serves_on_after_a_change_to_a_key_that_grpc_cannot_use(openssl):
    client = openssl.issue("client", "client", "ca")
    async with MemoryNode(**settings_of(openssl.issue("node", "node", "ca"))) as node:
        openssl.issue("node", "node", "ca", "Ed25519")
        async with AsyncClient(node.address, tls=client) as connected:
            assert await connected.list_topics() == []


@pytest.mark.long
async def test_the_key_of_a_client_matters_only_if_a_node_asks_for_it(openssl, tmp_path):
    settings = settings_of(openssl.issue("node", "node", "ca"))
    tls = openssl.issue("client", "client", "ca", "Ed25519")
    (keys := tmp_path / "gossip.json").write_text(f'["{"A" * 43}="]')
    keys.chmod(0o600)
    async with (
        MemoryNode(**settings, auth_mode="tokens", gossip_keys=str(keys)) as node,
        AsyncClient(node.address, tls=tls) as client,
    ):
        assert await client.list_topics() == []
    assert "cannot use, Ed25519" in Certificates(tls).own_problem()
    with pytest.raises(ConfigError, match="Ed448"):  # gRPC cannot even load it
        AsyncClient("127.0.0.1:1", tls=openssl.issue("client", "client", "ca", "Ed448"))


def test_a_trial_without_a_result_prevents_only_the_start_with_an_unusual_key(openssl, monkeypatch):
    monkeypatch.setattr(grpc_trial, "_TIMEOUT_S", -1)  # with 0, the handshake can still win
    with capture_logs() as logs:
        NodeCertificates(openssl.issue("node", "own", "ca")).try_with_grpc()
    assert [each["event"] for each in logs] == ["certificates_not_tried"]
    with pytest.raises(ConfigError, match="P-521"):
        NodeCertificates(openssl.issue("node", "own", "ca", "P-521")).try_with_grpc()


@pytest.mark.long
def test_refused_files_are_tried_and_logged_once_and_not_by_the_caller(openssl, monkeypatch):
    threads, may_end = [], threading.Event()

    def counted(*arguments):
        threads.append(threading.current_thread())
        may_end.wait(WAIT_S)
        return grpc_trial.try_as_node(*arguments)

    monkeypatch.setattr(module, "try_as_node", counted)
    monkeypatch.setattr(module, "_RETRY_S", 0)
    certificates = NodeCertificates(openssl.issue("node", "own", "ca"))
    old = certificates.current()
    openssl.issue("node", "own", "ca", "P-521")
    with capture_logs() as logs:
        assert certificates.current() is old
        may_end.set()
        assert all(certificates.current(WAIT_S) is old for _ in range(5))
    assert [each["event"] for each in logs] == ["certificates_not_reloaded"]
    assert [each.name for each in threads] == ["tls-reload"]
    openssl.issue("node", "own", "ca")
    assert certificates.current(WAIT_S) is not old
    assert certificates.refusal == ""


def test_a_trial_without_a_result_is_repeated(ours, monkeypatch):
    certificates = NodeCertificates(ours.node)
    old = certificates.current()
    ours.issue("node", "127.0.0.1")
    with monkeypatch.context() as patch:
        patch.setattr(module, "_RETRY_S", 0)
        patch.setattr(grpc_trial, "_TIMEOUT_S", -1)  # with 0, the handshake can still win
        certificates.reload()
    assert "cannot be tried now" in certificates.refusal
    assert certificates.current(WAIT_S) is not old


@pytest.mark.parametrize("platform", ["linux", "darwin"])
def test_a_client_takes_a_valid_certificate_of_any_authority(ours, foreign, monkeypatch, platform):
    monkeypatch.setattr(grpc_trial, "sys", SimpleNamespace(platform=platform))
    certificates = Certificates(ours.client)
    old = certificates.current()
    ours.issue("client", lifetime=EXPIRED)
    assert certificates.current(WAIT_S) is old
    assert certificates.refusal.endswith("has expired")
    replace_certificate(ours.client, foreign.client)
    assert certificates.current(WAIT_S) is not old
    NodeCertificates(ours.issue("six", "::1"), host="::1").try_with_grpc()
