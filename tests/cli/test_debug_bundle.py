"""What a debug bundle has, what it never has, and what it says about missing parts."""

import base64
import json
import os
import stat
import zipfile
from dataclasses import replace
from datetime import date
from pathlib import Path

import pytest

from quorumlog import Rule
from quorumlog._base.runtime.system import environment_without_settings
from quorumlog._shared.permissions.tokens import digest_of, new_secret
from quorumlog.cli.debug import bundle as bundle_module
from quorumlog.cli.debug.redaction import Redaction
from quorumlog.cli.main import run
from quorumlog.log.segments.key_ring import write_new_key
from quorumlog.server.node.ports.http_port import http_tag
from quorumlog.server.status.gossip_view import http_address_of
from quorumlog.testing import Cluster
from quorumlog.testing.ports import reserve_port, text_of
from support.certificates import Issuer, flags_of, settings_of
from support.permissions import token_settings, write_gossip_keys


@pytest.fixture
def collect(tmp_path, monkeypatch, capsys):
    """Returns the files of a new bundle, and its missing parts. "output" is that of the command."""
    monkeypatch.chdir(tmp_path)
    for name in os.environ.keys() - environment_without_settings().keys():
        monkeypatch.delenv(name)

    def collect(server, *flags):
        assert run(["debug", "bundle", "--json", f"--server={server}", *map(str, flags)]) == 0
        output, errors = capsys.readouterr()
        path = Path(json.loads(output)["path"])
        assert stat.S_IMODE(path.stat().st_mode) == 0o600
        with zipfile.ZipFile(path) as archive:
            files = {name: archive.read(name).decode() for name in archive.namelist()}
        path.unlink()
        return files | {"output": output + errors}, json.loads(files["manifest.json"])["missing"]

    return collect


@pytest.fixture
def closed():
    """An address at which nothing listens."""
    with reserve_port() as port:
        yield text_of(port.getsockname())


def fill(client, key=b"key", value=b"value"):
    client.create_topic("orders", config={"retention_ms": 123_456_789})
    with client.producer("orders") as producer:
        for _ in range(2):
            producer.send(value, key=key, headers={"header": value})
    with client.queue("orders", group="shipping") as queue:
        queue.get().reject(value.decode())
    client.table("prices").put(key.decode(), value)


@pytest.mark.slow
@pytest.mark.cluster
def test_a_bundle_has_all_parts_and_no_planted_secret(collect, tmp_path, monkeypatch):
    issuer, gossip_keys = Issuer(tmp_path / "tls"), [os.urandom(32), os.urandom(24)]
    write_gossip_keys(tmp_path / "gossip.json", *gossip_keys)
    write_new_key(tmp_path / "keys.toml", "first", date(2026, 1, 1))
    settings = settings_of(issuer.node) | {"auth_mode": "tokens", "log_level": "debug"}
    settings |= {"gossip_keys": f"{tmp_path}/gossip.json", "keys": f"{tmp_path}/keys.toml"}
    with Cluster(1, http="auto", **settings) as cluster:
        node, client = cluster.nodes[0], cluster.client()
        token, other_token = client.permissions.create_token("ops"), new_secret()
        client.permissions.add(*Rule.operator("ops"))
        client.permissions.enable()
        fill(client, b"planted-key", b"planted-value")
        Path("token").write_text(token)
        settings["data_dir"] = str(node.data_dir)
        Path("node.toml").write_text("".join(f'{k} = "{v}"\n' for k, v in settings.items()))
        monkeypatch.setenv("QUORUMLOG_TOKEN", "planted-in-the-environment")
        monkeypatch.setenv("QUORUMLOG_OTHER", "planted-in-a-variable")
        private_keys = [Path(each.key).read_text() for each in (issuer.node, issuer.client)]
        keys = [base64.b64encode(each).decode() for each in gossip_keys]
        keys.append(Path("keys.toml").read_text().split('"')[-2])
        leaked = [token, other_token, node.token, *keys, *private_keys, json.dumps(private_keys)]
        leaked += ["planted-in-the-environment", "postgresql://ann:planted-password@db/shop"]
        Path("other.log").write_text("\n".join(f"leaked {each}" for each in leaked))
        segment = max(node.data_dir.rglob("*.log"), key=lambda path: path.stat().st_size)

        files, missing = collect(
            node.address,
            *("--token-file=token", *flags_of(issuer.client), "--http", node.http_address),
            *("--config=node.toml", "--log", node.output, "--log=other.log", "--log", segment),
        )
        secrets = ["planted", token, digest_of(token), other_token, node.token, *keys]

    secrets += [line for each in private_keys for line in each.splitlines()[1:-1]]
    assert [(name, it) for it in secrets for name, text in files.items() if it in name + text] == []
    (reason,) = missing.values()
    assert "may have records" in reason
    documents = {name: json.loads(text) for name, text in files.items() if name.endswith(".json")}
    assert {"quorumlog", "grpcio"} <= documents["versions.json"]["packages"].keys()
    assert documents["status.json"]["nodes"][0]["id"] == documents["node/identity.json"]["node_id"]
    assert "problems" in documents[f"status/node-1-{node.id[:8]}.json"]
    assert documents["whoami.json"]["principal"] == "ops"
    assert documents["topics.json"][0]["config"]["retention_ms"] == 123_456_789
    assert documents["groups/shipping.json"]["dead_letters"] == {"orders": 1}
    assert documents["node/settings.json"]["keys"] == settings["keys"]
    assert segment.name in files["node/files.txt"]
    assert node.id in files[f"metrics/{node.http_address.replace(':', '_')}.txt"]
    assert "audit_call" in files["logs/1-node-1.log"]


@pytest.mark.slow
@pytest.mark.cluster
def test_a_bundle_has_what_the_last_node_knows(collect):
    with Cluster(3, http="auto") as cluster:
        fill(cluster.client())
        last, paused, killed = cluster.nodes
        paused.pause()
        killed.kill()
        ports = [f"--http={node.http_address}" for node in cluster.nodes]
        files, missing = collect(last.address, "--timeout=2", *ports)
    assert len(json.loads(files["status.json"])["nodes"]) == 3
    assert '"orders"' in files["topics.json"]
    assert "groups/shipping.json" in missing
    for node in cluster.nodes:
        port = node.http_address.replace(":", "_")
        for name in (f"status/{node.name}-{node.id[:8]}.json", f"metrics/{port}.txt"):
            assert name in (files if node is last else missing)


@pytest.mark.slow
@pytest.mark.cluster
def test_metrics_come_from_the_port_that_a_node_announces(collect, monkeypatch, tmp_path):
    def metrics(*flags, **announced):
        monkeypatch.setattr(
            bundle_module._Survey,
            "_metrics_of",
            lambda survey, node, token: metrics_of(survey, replace(node, **announced), token),
        )
        files, missing = collect(node.address, *flags)
        return (files | missing)[f"metrics/node-1-{node.id[:8]}.txt"]

    metrics_of = bundle_module._Survey._metrics_of
    settings = token_settings(tmp_path) | {"http": "auto"}
    with Cluster(1, **settings) as cluster, Cluster(1, http="auto") as other:
        node, permissions = cluster.nodes[0], cluster.client().permissions
        assert "does not belong to this node" in metrics(http_address=other.nodes[0].http_address)
        assert "no HTTP port: name" in metrics(http_address="")
        Path("token").write_text(token := permissions.create_token("ops"))
        permissions.add(*Rule.operator("ops"))
        cluster.client(token=token).permissions.enable()
        assert "quorumlog_node_info" in metrics("--token-file=token")
        for doubtful in ({"address": "elsewhere.invalid:7400"}, {"state": "failed"}):
            refused = metrics("--token-file=token", **doubtful)
            assert "without the token: GET /metrics has status 401" in refused


def test_a_port_on_all_interfaces_is_announced_with_the_advertised_host():
    for listening, announced in (("0.0.0.0:81", "[fd00::1]:81"), ("[::1]:81", "[::1]:81")):
        assert http_address_of({"rpc": "[fd00::1]:7400", "http": http_tag(listening)}) == announced


def test_without_a_cluster_the_bundle_has_the_local_parts(collect, closed):
    Path("data").mkdir()
    Path("data/segment").write_text("a record")
    Path("node.log").write_bytes(b"one\ntwo\n\xff\n")
    flags = "--timeout=0.1", "--data-dir=data", "--log=node.log", "--log=gone", "--log-lines=2"
    files, missing = collect(closed, *flags)
    assert files["logs/1-node.log"] == "two\n\\xff\n"
    assert files["node/files.txt"].split()[2::2] == ["8", "segment"]
    assert closed in missing["status.json"]
    assert missing.keys() == {
        *("status.json", "topics.json", "whoami.json", "groups", "metrics"),
        *("node/identity.json", "logs/2-gone.log"),
    }


@pytest.mark.parametrize("line", ['gossip_keys = ["planted-key"]', 'keys = "planted-key"'])
def test_a_secret_in_the_place_of_a_path_is_left_out(collect, closed, line):
    Path("node.toml").write_text(line)
    files, missing = collect(closed, "--config=node.toml", "--token-file=planted-token")
    assert "planted" not in str(files)
    assert "cannot be read" in missing["cluster"]


def test_a_long_log_begins_with_a_whole_line(collect, closed, monkeypatch):
    monkeypatch.setattr(bundle_module, "MAX_TEXT_BYTES", 20)
    Path("node.log").write_text(f"{new_secret()}\nlast\n")
    assert collect(closed, "--timeout=0.1", "--log=node.log")[0]["logs/1-node.log"] == "last\n"


def test_the_command_lists_what_is_missing_and_replaces_no_file(tmp_path, closed, capsys):
    command = ["debug", "bundle", str(tmp_path / "b.zip"), f"--server={closed}", "--timeout=0.1"]
    assert run(command) == 0
    assert "missing status.json: " in capsys.readouterr().out
    written = (tmp_path / "b.zip").read_bytes()
    assert run(command) == 2
    assert (tmp_path / "b.zip").read_bytes() == written


@pytest.mark.parametrize(
    "line",
    [
        "password=SECRET next",
        "PASSWORD: SECRET next",
        '{"db_password": "a \\" SECRET", "next": 1}',
        '{"error": "{\\"secret\\": \\"a SECRET\\"}", "next": 1}',
        "api_key='a SECRET' next",
        "GET /x?token=SECRET&next",
        "Authorization: Bearer SECRETSECRET next",
        "authorization: Basic SECRETSECRET next",
        "mysql://ann:a@SECRET@host/next",
        f"key {'SECRET' * 7}A= next",
    ],
)
def test_usual_forms_of_secrets_are_removed_from_logs(line):
    redacted = Redaction().of_log(line)
    assert "SECRET" not in redacted
    assert "next" in redacted


def test_ids_paths_and_fencing_tokens_stay():
    line = f"node={'ab12' * 8} path=/var/lib/quorumlog/groups/1 fencing_token=7 http://a:1/b"
    assert Redaction().of_log(line) == line
