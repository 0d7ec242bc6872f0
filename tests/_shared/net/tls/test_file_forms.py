"""The files for TLS as tools and editors write them."""

import base64
import json
import os
import re
import ssl
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from quorumlog import ConfigError, Tls
from quorumlog._shared.net.tls.certificates import Certificates, NodeCertificates, _shake_hands
from quorumlog._shared.net.tls.grpc_trial import try_as_node
from quorumlog._shared.net.tls.pem import Pem, described
from quorumlog._shared.net.tls.session import TlsSession
from support.openssl import OpenSsl


@pytest.fixture(scope="module")
def openssl(tmp_path_factory) -> OpenSsl:
    """A root with two intermediate authorities, which each have issued a node."""
    made = OpenSsl(tmp_path_factory.mktemp("openssl"))
    made.issue("authority", "root", more="-days 20000")
    for name in ("ours", "sibling"):
        made.issue("authority", name, "root", more="-days 20")
        made.issue("node", f"{name}-node", name)
    return made


@pytest.fixture
def usual(openssl) -> Pem:
    read = openssl.read
    return Pem(read("root.pem"), read("ours-node.pem", "ours.pem"), read("ours-node.key"))


@pytest.fixture
def files(tmp_path):
    def write(pem: Pem) -> Tls:
        for name, data in pem._asdict().items():
            (tmp_path / name).write_bytes(data)
        return Tls(**{name: tmp_path / name for name in Pem._fields})

    return write


EDITS = {
    "crlf": lambda text: text.replace("\n", "\r\n").encode(),
    "cr": lambda text: text.replace("\n", "\r").encode(),
    "byte-order-marks": lambda text: text.replace("-----BEGIN", "\ufeff-----BEGIN").encode(),
    "indented": lambda text: textwrap.indent(text, "    ").encode(),
    "blanks": lambda text: text.replace("\n", " \t\n\n").encode(),
    "no-last-line-ends": lambda text: re.sub(r"(END [A-Z ]+-----)\n", r"\1", text).encode(),
    "one-line": lambda text: " ".join(text.split()).encode(),
    "json": lambda text: json.dumps(text)[1:-1].encode(),
    "comments": lambda text: text.replace("-----BEGIN", "Prüfung\n-----BEGIN").encode("cp1252"),
}


@pytest.mark.parametrize("edit", EDITS.values(), ids=EDITS)
def test_what_editors_change_makes_no_difference(usual, files, edit):
    edited = Pem(*(edit(each.decode()) for each in usual))
    assert NodeCertificates(files(edited)).current().pem == usual


def test_what_openssl_writes_around_the_blocks_makes_no_difference(openssl, usual, files):
    openssl(
        "pkcs12 -export -in ours-node.pem -inkey ours-node.key -certfile ours.pem -passout pass: "
        "-out all.p12"
    )
    both = openssl("pkcs12 -in all.p12 -nodes -passin pass:")
    assert b"Bag Attributes" in both
    ca = openssl("x509 -in root.pem -text")
    assert NodeCertificates(files(Pem(ca, both, both))).current().pem == usual


@pytest.mark.long
def test_keys_can_be_sec1_with_parameters_or_pkcs1(openssl, usual, files):
    sec1 = openssl("ecparam -name prime256v1") + openssl("ec -in ours-node.key")
    openssl.issue("node", "rsa", "root", "RSA")
    pkcs1 = openssl("rsa -in rsa.key -traditional")
    assert b"EC PARAMETERS" in sec1
    assert b"RSA PRIVATE KEY" in pkcs1
    for pem in (usual._replace(key=sec1), Pem(usual.ca, openssl.read("rsa.pem"), pkcs1)):
        NodeCertificates(files(pem)).try_with_grpc()


@pytest.mark.parametrize("order", ["root ours ours-node", "ours-node root ours ours-node"])
@pytest.mark.parametrize("authority", ["root.pem", "ours.pem"])
def test_a_chain_can_have_any_order_and_the_root(openssl, usual, files, order, authority):
    chain = openssl.read(*(f"{name}.pem" for name in order.split()))
    certificates = NodeCertificates(files(Pem(openssl.read(authority), chain, usual.key)))
    certificates.try_with_grpc()
    assert certificates.current().pem.cert.startswith(openssl.read("ours-node.pem"))


def test_an_intermediate_authority_does_not_make_its_sibling_trusted(openssl, files):
    def node(name: str, authority: str) -> Pem:
        chain = openssl.read(f"{name}-node.pem", f"{name}.pem", "root.pem")
        return Pem(openssl.read(authority), chain, openssl.read(f"{name}-node.key"))

    context = NodeCertificates(files(node("ours", "ours.pem"))).current().server_context
    sibling = Certificates(files(node("sibling", "root.pem")))
    with pytest.raises(ssl.SSLCertVerificationError):
        _shake_hands(sibling.connect("127.0.0.1"), TlsSession(context))
    assert "CERTIFICATE_VERIFY_FAILED" in try_as_node(node("sibling", "ours.pem"), ["127.0.0.1"])


def test_an_authority_in_a_comment_is_not_trusted(openssl, usual, files):
    removed = textwrap.indent(openssl.read("sibling.pem").decode(), "# ").encode()
    for old in (removed, b" ".join(removed.split()) + b"\n", b";" + openssl.read("sibling.pem")):
        assert Certificates(files(usual._replace(ca=old + usual.ca))).current().pem == usual


def test_the_lifetimes_are_those_that_openssl_shows(openssl, usual, files):
    def shown(name: str) -> tuple[int, ...]:
        lines = openssl(f"x509 -in {name} -noout -dates").decode().splitlines()
        return tuple(ssl.cert_time_to_seconds(line.partition("=")[2]) for line in lines)

    # The intermediate certificate ends before that of the node, and the root after 2049.
    expected = {"node": shown("ours.pem"), "authority": shown("root.pem")}
    assert NodeCertificates(files(usual)).lifetimes(0) == expected


def test_other_formats_are_named(openssl, usual, files):
    pkcs12 = openssl("pkcs12 -export -in ours-node.pem -inkey ours-node.key -passout pass:a")
    lines = usual.ca.splitlines(keepends=True)
    for name, data, cause in [
        ("ca", openssl("x509 -in root.pem -outform DER"), "DER: .*`openssl x509 -inform DER"),
        ("key", openssl("pkey -in ours-node.key -outform DER"), "DER: .*`openssl pkey -inform"),
        ("cert", pkcs12, "it is PKCS#12"),
        ("ca", openssl("crl2pkcs7 -nocrl -certfile root.pem"), "it is PKCS#7"),
        ("ca", base64.b64encode(usual.ca), "base64 -d"),
        ("key", openssl("pkey -in ours-node.key -aes128 -passout pass:abcd"), "is encrypted"),
        ("key", openssl("ec -in ours-node.key -aes128 -passout pass:abcd"), "is encrypted"),
        ("key", openssl("pkey -in ours-node.key -pubout"), "it has only: PUBLIC KEY"),
        ("cert", openssl("req -new -key ours-node.key -subj /CN=a"), "only: CERTIFICATE REQUEST"),
        ("cert", openssl.read("ours-node.pem"), "or an intermediate certificate is missing"),
        ("key", usual.key.decode().encode("utf-16"), "save it as UTF-8"),
        ("cert", usual.cert.decode().encode("utf-16-be"), "save it as UTF-8"),
        ("ca", usual.ca + usual.ca.decode().encode("utf-16"), "save it as UTF-8"),
        ("cert", b"".join([*lines[:2], *lines[3:]]), "certificate 1 in .* is damaged"),
        ("ca", usual.ca + usual.ca[:200], "is missing the line -----END CERTIFICATE-----"),
        ("ca", b"".join([*lines, *lines[:2], *lines[3:]]), "certificate 2 in .* is damaged"),
    ]:
        with pytest.raises(ConfigError, match=cause) as raised:
            NodeCertificates(tls := files(usual._replace(**{name: data})))
        assert getattr(tls, name) in str(raised.value)


def test_an_authority_can_have_a_name_in_latin_1(tmp_path):
    openssl = OpenSsl(tmp_path)
    (tmp_path / "old.cnf").write_text("[req]\nstring_mask=nombstr\n")
    openssl.issue("authority", "ca", more="-config old.cnf -utf8 -subj /O=München")
    loaded = NodeCertificates(openssl.issue("node", "node", "ca")).current()
    assert [each.pem for each in loaded.chain] == [openssl.read("node.pem"), openssl.read("ca.pem")]


def test_explicit_parameters_are_not_taken_for_their_curve(tmp_path):
    openssl = OpenSsl(tmp_path)
    openssl("ecparam -name prime256v1 -param_enc explicit -genkey -out own.key")
    data = openssl("req -config /dev/null -x509 -key own.key -subj /CN=own")
    assert "explicit parameters" in described([data])[0].key_kind


@pytest.mark.filterwarnings("error")
def test_the_serial_number_0_causes_no_warning(tmp_path):
    openssl = OpenSsl(tmp_path)
    openssl.issue("authority", "ca", more="-set_serial 0")
    Certificates(openssl.issue("client", "own", "ca", more="-set_serial 0"))
    node = NodeCertificates(openssl.issue("node", "node", "ca", more="-set_serial 0"))
    assert set(node.lifetimes(0)) == {"node", "authority"}


def test_an_authority_with_a_name_that_only_openssl_reads_stops_nobody(tmp_path):
    openssl = OpenSsl(tmp_path)
    (tmp_path / "old.cnf").write_text("[req]\nstring_mask=nombstr\n")
    openssl.issue("authority", "ca", more="-config old.cnf -subj /CN=Our-Company")
    # A PrintableString must not have an underscore. Nothing verifies the signature of a root.
    der = openssl("x509 -in ca.pem -outform DER").replace(b"Our-Company", b"Our_Company")
    (tmp_path / "ca.pem").write_text(ssl.DER_cert_to_PEM_cert(der))
    with capture_logs() as logs:
        assert Certificates(openssl.issue("client", "own", "ca")).own_problem() == ""
        node = NodeCertificates(openssl.issue("node", "node", "ca", more="-days 3"))
        node.try_with_grpc()
        node.reload()
    [(kind, lifetime)] = node.lifetimes(0).items()
    assert (kind, round((lifetime.end_s - lifetime.begin_s) / 86_400)) == ("node", 3)
    assert [each["event"] for each in logs] == ["authority_not_watched"]


@pytest.mark.long
def test_a_client_without_a_certificate_does_not_import_cryptography(usual, files):
    program = (
        "import sys, quorumlog\n"
        "quorumlog.AsyncClient('127.0.0.1:1', tls=quorumlog.Tls(ca=sys.argv[1]))\n"
        "sys.exit('cryptography' in sys.modules)"
    )
    subprocess.run([sys.executable, "-c", program, files(usual).ca], check=True, timeout=60)


def test_a_certificate_with_trust_settings_is_shown_but_not_trusted(tmp_path):
    openssl = OpenSsl(tmp_path)
    openssl.issue("authority", "ca")
    node = openssl.issue("node", "node", "ca")
    plain = NodeCertificates(node).current().pem
    (tmp_path / "node.pem").write_bytes(openssl("x509 -in node.pem -addtrust serverAuth"))
    assert NodeCertificates(node).current().pem == plain
    (tmp_path / "ca.pem").write_bytes(openssl("x509 -in ca.pem -addreject clientAuth"))
    with pytest.raises(ConfigError, match="only: TRUSTED CERTIFICATE"):
        NodeCertificates(node)


@pytest.mark.skipif(not os.access("/dev/shm", os.W_OK), reason="needs Linux")
def test_a_python_without_memfd_create_needs_no_temporary_directory(usual, files, monkeypatch):
    monkeypatch.delattr(os, "memfd_create", raising=False)
    monkeypatch.setattr("tempfile.tempdir", os.devnull)
    assert NodeCertificates(files(usual)).current().pem == usual


def test_a_system_without_files_in_memory_keeps_no_copy_of_the_key(
    usual, files, monkeypatch, tmp_path_factory
):
    temporary: Path = tmp_path_factory.mktemp("temporary")
    monkeypatch.setattr(
        "quorumlog._shared.net.tls.contexts._DESCRIPTORS", str(temporary / "no-proc")
    )
    monkeypatch.setattr("tempfile.tempdir", str(temporary))
    assert NodeCertificates(files(usual)).current().pem == usual
    assert not any(temporary.iterdir())
