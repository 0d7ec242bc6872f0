"""The files for TLS: their checks, and what happens when they change."""

import asyncio
import shutil
import ssl
import threading
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization
from structlog.testing import capture_logs

from quorumlog import AsyncClient, ConfigError, InvalidArgument, NodeConfig, Tls
from quorumlog._shared.net.tls import certificates as module
from quorumlog._shared.net.tls.certificates import Certificates, NodeCertificates
from quorumlog._shared.net.tls.session import TlsSession
from support.certificates import (
    EXPIRED,
    environment_of,
    replace_certificate,
    settings_of,
    trusting,
)

WAIT_S = 60


def test_files_that_cannot_be_used_are_named(ours, tmp_path):
    good, empty = ours.client, tmp_path / "empty"
    empty.touch()
    locked = tmp_path / "locked.key"
    locked.write_bytes(
        serialization.load_pem_private_key(Path(good.key).read_bytes(), None).private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.BestAvailableEncryption(b"password"),
        )
    )
    for changed, message in [
        ({"ca": tmp_path / "missing"}, "missing cannot be read: No such file"),
        ({"key": tmp_path}, "cannot be read: Is a directory"),
        ({"ca": empty}, "empty must contain certificates"),
        ({"ca": good.key}, "client.key must contain certificates"),
        ({"cert": empty}, "empty must contain certificates in the PEM format, but it is empty"),
        ({"key": good.cert}, "client.pem must contain a private key .* has only: CERTIFICATE"),
        ({"key": ours.node.key}, "node.key does not belong to the certificate .*client.pem"),
        ({"key": locked}, "locked.key is encrypted"),
    ]:
        with pytest.raises(ConfigError, match=message):
            AsyncClient(tls=Tls(**{"ca": good.ca, "cert": good.cert, "key": good.key} | changed))


def test_a_node_refuses_a_certificate_of_its_own_that_others_would_refuse(ours, foreign):
    for tls, message in [
        (ours.issue("old", "127.0.0.1", lifetime=EXPIRED), "old.pem has expired"),
        (trusting(foreign.node, ours.node), "not issued by an authority in .*ours/ca.pem"),
        (ours.issue("other", "other.example"), "other.pem is not valid for the host 127.0.0.1"),
        (ours.client, "client.pem is not (a node certificate|meant for this use)"),
    ]:
        with pytest.raises(ConfigError, match=message):
            NodeCertificates(tls, host="127.0.0.1")


def test_incomplete_settings_are_refused(ours):
    assert Tls.from_environment({}) is None
    assert Tls.from_environment(environment_of(ours.client)) == ours.client
    assert Tls.from_environment({"QUORUMLOG_TLS_CA": "ca.pem"}) == Tls(ca="ca.pem")
    with pytest.raises(ConfigError, match="set QUORUMLOG_TLS_KEY as well"):
        Tls.from_environment({"QUORUMLOG_TLS_CA": "ca.pem", "QUORUMLOG_TLS_CERT": "a.pem"})
    with pytest.raises(ConfigError, match="set tls_cert and tls_key as well"):
        NodeConfig(tls_ca="ca.pem")
    with pytest.raises(ConfigError, match="both cert and key"):
        Tls(ca="ca.pem", cert="a.pem")
    with pytest.raises(ConfigError, match="set tls_ca as well"):
        NodeConfig(tls_cert="a", tls_key="b")
    with pytest.raises(ConfigError, match="tls_mode is require, but this node has no certificate"):
        NodeConfig(tls_mode="require")
    with pytest.raises(ConfigError, match="tls_mode must be accept, prefer or require, not 'on'"):
        NodeConfig(tls_mode="on", **settings_of(ours.node))
    with pytest.raises(InvalidArgument, match=r"tls must be a quorumlog\.Tls or None, not bool"):
        AsyncClient(tls=True)


def test_the_old_files_remain_in_use_until_all_new_ones_fit(ours):
    certificates = NodeCertificates(ours.node)
    old, new = certificates.current(), ours.issue("new", "127.0.0.1")
    with capture_logs() as logs:
        shutil.copyfile(new.cert, ours.node.cert)
        assert certificates.current(WAIT_S) is certificates.current(WAIT_S) is old
        Path(ours.node.key).unlink()
        assert certificates.current(WAIT_S) is old
        shutil.copyfile(new.key, ours.node.key)
        assert certificates.current(WAIT_S).pem.cert == Path(new.cert).read_bytes()
    assert [each["event"] for each in logs] == [
        *["certificates_not_reloaded"] * 2,
        "certificates_reloaded",
    ]
    assert "does not belong to" in logs[0]["error"]


def test_a_node_does_not_replace_its_certificate_with_an_expired_one(ours):
    certificates = NodeCertificates(ours.node)
    old, lifetimes = certificates.current(), certificates.lifetimes(0)
    replace_certificate(ours.node, ours.issue("old", "127.0.0.1", lifetime=EXPIRED))
    assert (certificates.current(WAIT_S), certificates.lifetimes(0)) == (old, lifetimes)


@pytest.mark.parametrize(
    ("lifetime", "warnings"), [(timedelta(seconds=60), 1), (timedelta(hours=1), 0)]
)
async def test_a_node_warns_once_in_the_last_fifth_of_the_lifetime(
    ours, monkeypatch, lifetime, warnings
):
    monkeypatch.setattr(module, "WATCH_INTERVAL_S", 0)
    certificates = NodeCertificates(ours.issue("short", "127.0.0.1", lifetime=lifetime))
    with capture_logs() as logs:
        watching = asyncio.create_task(certificates.watch())
        for _ in range(5):
            await asyncio.sleep(0)
        watching.cancel()
        with suppress(asyncio.CancelledError):
            await watching
    assert [each["event"] for each in logs] == ["certificate_expires"] * warnings


async def test_the_event_loop_of_a_node_does_not_wait_for_the_files(ours, monkeypatch):
    certificates = NodeCertificates(ours.issue("node", "127.0.0.1"))
    old, read_bytes = certificates.current(WAIT_S), Path.read_bytes
    hangs, works = threading.Event(), threading.Event()

    def hanging(path):
        assert threading.current_thread() is not threading.main_thread()
        hangs.set()
        works.wait(WAIT_S)
        return read_bytes(path)

    with monkeypatch.context() as patches:
        patches.setattr(Path, "read_bytes", hanging)
        assert certificates.current() is old
        assert hangs.wait(WAIT_S)
        assert certificates.current() is old
        works.set()


def names_after_handshake(server_context, client: TlsSession) -> list[str | None]:
    """Return the common names of the server and of the client."""
    server = TlsSession(server_context)
    module._shake_hands(client, server)
    subjects = [side.peer_certificate().get("subject") for side in (client, server)]
    return [subject and subject[0][0][1] for subject in subjects]


def test_one_server_context_follows_the_certificate_and_the_authorities(ours, foreign):
    certificates = NodeCertificates(ours.node)
    context = certificates.server_context()
    old_client = Certificates(trusting(ours.client, foreign.client))
    assert names_after_handshake(context, Certificates(ours.client).connect("127.0.0.1")) == [
        "node",
        "client",
    ]
    replace_certificate(ours.node, foreign.issue("next", "127.0.0.1"))
    shutil.copyfile(foreign.node.ca, ours.node.ca)
    certificates.reload()
    assert names_after_handshake(context, Certificates(foreign.client).connect("127.0.0.1")) == [
        "next",
        "client",
    ]
    with pytest.raises(ssl.SSLCertVerificationError):
        names_after_handshake(context, old_client.connect("127.0.0.1"))


def test_a_server_context_asks_for_a_certificate_unless_it_is_told_otherwise(ours):
    certificates = NodeCertificates(ours.node)
    anonymous = ssl.create_default_context(cafile=ours.node.ca)
    with pytest.raises(ssl.SSLError, match="PEER_DID_NOT_RETURN_A_CERTIFICATE"):
        names_after_handshake(certificates.server_context(), TlsSession(anonymous, "127.0.0.1"))
    for mode in (ssl.CERT_OPTIONAL, ssl.CERT_NONE):
        client = TlsSession(anonymous, "127.0.0.1")
        assert names_after_handshake(certificates.server_context(mode), client) == ["node", None]
