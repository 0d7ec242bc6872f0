"""The commands for tokens and permissions, in the order of the guide."""

import json
import shlex

import pytest

from quorumlog.cli.main import run
from quorumlog.testing import MemoryNode
from support.permissions import token_settings


@pytest.fixture
def shell(tmp_path, monkeypatch, capsys):
    def command(line, code=0):
        """Return the output, or the error if ``code`` is not 0."""
        assert run(shlex.split(line)) == code, capsys.readouterr()
        printed, errors = capsys.readouterr()
        return (printed + errors).strip()

    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("QUORUMLOG_TOKEN", raising=False)
    with MemoryNode(**token_settings(tmp_path)) as node:
        monkeypatch.setenv("QUORUMLOG_SERVER", node.address)
        yield command


@pytest.mark.long
def test_from_an_open_node_to_permissions_and_back_in_after_a_lost_token(
    shell, tmp_path, monkeypatch
):
    assert "permissions are off" in shell("whoami")
    assert "--operator" in shell("permissions enable", 1)
    monkeypatch.setenv("QUORUMLOG_TOKEN", shell("token create alice --expires-in never"))
    assert shell("permissions allow alice --operator") == "added: allow alice all *"
    assert shell("can-i read topic:orders --as shop", 1) == "no, because no rule allows it"
    assert shell("permissions enable") == "permissions are on"
    assert "permissions are on" in shell("cluster status")
    assert shell("whoami") == "alice, by the token alice, which never expires"

    shell("topic create orders")
    created = json.loads(shell("token create shop-1 --principal shop --expires-in 1h --json"))
    (tmp_path / "shop.token").write_text(created["secret"] + "\n")
    shell("permissions allow shop --producer 'orders*'")
    shell("permissions deny shop write,read topic:orders.private")
    as_shop = "--token-file shop.token"
    (tmp_path / "lines").write_text("hello\n")
    shell(f"produce orders lines {as_shop}")
    assert shell(f"consume orders {as_shop}", 1) == (
        "quorumlog: shop may not read topic:orders, because no rule allows it"
    )
    assert "`deny shop write topic:orders.private` denies" in shell(
        f"can-i write topic:orders.private {as_shop}", 1
    )
    assert json.loads(shell(f"token list --json {as_shop}", 1))["details"] == {
        "principal": "shop",
        "operation": "grant",
        "resource": "cluster",
    }
    shell("permissions remove shop write,read topic:orders.private --deny")
    assert shell("permissions list --principal shop").split()[-4:] == [
        *("allow", "shop", "write", "topic:orders*")
    ]
    first, second = json.loads(shell("token list --json"))
    assert (first["expires_ms"], second["expires_ms"] - second["created_ms"]) == (None, 3_600_000)
    assert "team-$1" in shell("permissions subjects --rule 'CN=*' 'team-$1'")
    assert "team-$1" in shell("permissions subjects")
    assert "common name" in shell("permissions subjects --clear")
    shell("token revoke shop-1")
    assert "was revoked" in shell(f"whoami {as_shop}", 1)

    monkeypatch.setenv("QUORUMLOG_TOKEN", shell("token recover gossip-keys.json"))
    monkeypatch.setenv("QUORUMLOG_TOKEN", shell("token create alice-2 --principal alice"))
    shell("token revoke alice")
    assert shell("permissions disable") == "permissions are off"


def test_wrong_usage_says_what_to_do(shell):
    for line, code, text in [
        ("permissions allow shop", 2, "name operations and resources"),
        ("permissions allow shop read", 2, "name a resource"),
        ("permissions allow shop read orders", 1, "must be topic:NAME"),
        ("permissions allow shop --worker orders", 2, "--worker needs --group"),
        ("permissions allow shop --producer orders --group g", 2, "--group needs"),
        ("permissions allow shop --worker 'orders*' --group g", 1, "not prefixes"),
        ("permissions remove shop --operator", 1, "there is no rule `allow shop all *`"),
        ("token create a --expires-in 5", 2, "a number with s, m, h or d"),
        ("token create a --expires-in 99999999d", 1, "100 years"),
        ("token create node", 1, "reserved"),
        ("can-i read 'topic:*'", 1, "without *"),
        ("whoami --token-file qlt_secret", 2, "--token-file: the file cannot be read"),
    ]:
        assert text in shell(line, code), line
