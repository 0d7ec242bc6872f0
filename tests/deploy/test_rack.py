"""The chart's init container, with an API server whose certificates have no key identifiers."""

import runpy
import ssl
import threading
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from deploy.chart import CHART

PEM = serialization.Encoding.PEM


class Machines(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b'{"metadata": {"labels": {"zone": "west"}}}')


def write_certificates(folder: Path) -> None:
    """``ca.crt``, and ``server.pem`` for the name localhost."""
    authority, server = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
    now = datetime.now(UTC)
    for file, key, extension in (
        ("ca.crt", authority, x509.BasicConstraints(ca=True, path_length=None)),
        ("server.pem", server, x509.SubjectAlternativeName([x509.DNSName("localhost")])),
    ):
        builder = x509.CertificateBuilder(
            issuer_name=x509.Name.from_rfc4514_string("CN=ca.crt"),
            subject_name=x509.Name.from_rfc4514_string(f"CN={file}"),
            public_key=key.public_key(),
            serial_number=x509.random_serial_number(),
            not_valid_before=(now - timedelta(days=1)).replace(tzinfo=None),
            not_valid_after=(now + timedelta(days=1)).replace(tzinfo=None),
        )
        signed = builder.add_extension(extension, critical=False).sign(authority, hashes.SHA256())
        (folder / file).write_bytes(signed.public_bytes(PEM))
    plain = serialization.NoEncryption()
    (folder / "server.key").write_bytes(
        server.private_bytes(PEM, serialization.PrivateFormat.PKCS8, plain)
    )


@pytest.fixture
def account(tmp_path: Path, monkeypatch) -> Iterator[Path]:
    """Serve the API, and make this Python as strict as 3.13, which the image has."""
    write_certificates(tmp_path)
    (tmp_path / "token").write_text("token")
    create = ssl.create_default_context

    def create_strict(**options) -> ssl.SSLContext:
        context = create(**options)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "server.pem", tmp_path / "server.key")
    with HTTPServer(("127.0.0.1", 0), Machines) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        monkeypatch.setattr(ssl, "create_default_context", create_strict)
        monkeypatch.setattr("sys.argv", ["-c", "zone", str(tmp_path), str(tmp_path / "rack")])
        monkeypatch.setenv("NODE_NAME", "machine")
        monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "localhost")
        monkeypatch.setenv("KUBERNETES_SERVICE_PORT", str(server.server_port))
        thread = threading.Thread(target=server.serve_forever, args=[0.01])
        thread.start()
        yield tmp_path
        server.shutdown()
        thread.join()


def read_rack() -> None:
    runpy.run_path(str(CHART / "files/read_rack.py"))


def test_the_authority_of_an_older_cluster_is_accepted(account: Path) -> None:
    read_rack()
    assert (account / "rack").read_text() == "west"


def test_the_host_name_is_verified(account: Path, monkeypatch) -> None:
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    with pytest.raises(ssl.SSLCertVerificationError, match="mismatch"):
        read_rack()


def test_another_authority_is_refused(account: Path) -> None:
    write_certificates(account)
    with pytest.raises(ssl.SSLCertVerificationError):
        read_rack()
