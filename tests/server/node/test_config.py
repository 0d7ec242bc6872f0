"""Settings of a node: precedence, limits, and errors."""

from pathlib import Path

import pytest

from quorumlog.discovery.resolver import ServiceTarget
from quorumlog.errors import ConfigError
from quorumlog.server.node.config import NodeConfig, load_config, unknown_variables
from quorumlog.server.node.joining.gossip_settings import gossip_advertise, gossip_config


def test_defaults_are_a_single_durable_node() -> None:
    config = load_config({}, {})
    assert config.listen == "127.0.0.1:7400"
    assert config.gossip_address == ("127.0.0.1", 7946)
    assert config.expect == 1


def test_join_without_expect_never_forms_a_cluster() -> None:
    assert load_config({"join": ("10.0.0.1:7946",)}, {}).expect == 0


def test_flags_take_precedence_over_environment_file_and_defaults(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text('listen = "127.0.0.1:1"\nname = "file"\nheartbeat_ms = 20\n')
    environ = {"QUORUMLOG_LISTEN": "127.0.0.1:2", "QUORUMLOG_NAME": "environment"}
    config = load_config({"listen": "127.0.0.1:3", "name": None}, environ, str(file))
    assert (config.listen, config.name, config.heartbeat_ms) == ("127.0.0.1:3", "environment", 20)


def test_environment_lists_are_separated_by_commas() -> None:
    config = load_config({}, {"QUORUMLOG_JOIN": "a:1, b:2"})
    assert config.join == ("a:1", "b:2")


@pytest.mark.parametrize("rack", ["r" * 65, "ü" * 33, "a\nb", "a\0"])
def test_a_rack_must_be_short_and_printable(rack: str) -> None:
    assert load_config({"rack": "eu-1b / 7"}, {}).rack == "eu-1b / 7"
    with pytest.raises(ConfigError, match="rack must have"):
        load_config({"rack": rack}, {})


def test_seeds_can_be_dns_names() -> None:
    seeds = ("dns+a://q.default.svc:7946", "dns+srv://_gossip._tcp.q")
    assert load_config({"join": seeds}, {}).join == seeds
    with pytest.raises(ConfigError, match=r"'dns\+a://q' is not"):
        load_config({"join": ("dns+a://q",)}, {})


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ('data_dri = "x"', "the most similar setting is data_dir"),
        ("heartbeat_ms = 200", "heartbeat_ms must be 5 to 100, not 200"),
        ('heartbeat_ms = "soon"', "whole number"),
        ("listen = 7400", "must be text"),
        ("join = [1, 2]", "list of HOST:PORT"),
        ("[", "not valid TOML"),
    ],
)
def test_a_mistake_in_the_file_is_an_error_with_its_setting(
    tmp_path: Path, text: str, words: str
) -> None:
    file = tmp_path / "node.toml"
    file.write_text(text)
    with pytest.raises(ConfigError, match=words):
        load_config({}, {}, str(file))


def test_a_missing_file_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="cannot be read"):
        load_config({}, {"QUORUMLOG_CONFIG": str(tmp_path / "none.toml")})


def test_an_unknown_variable_is_reported_without_an_error() -> None:
    environ = {"QUORUMLOG_PORT_7400_TCP": "tcp://10.0.0.1:7400"}
    assert load_config({}, environ) == NodeConfig()
    settings = {"QUORUMLOG_NAME": "n", "QUORUMLOG_CONFIG": "c", "QUORUMLOG_SERVER": "s", "A": "b"}
    settings["QUORUMLOG_NO_EXTENSIONS"] = "1"
    assert unknown_variables(environ | settings) == ["QUORUMLOG_PORT_7400_TCP"]


def test_a_configuration_file_is_utf_8_with_an_optional_byte_order_mark(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text('name = "ü"', encoding="utf-8-sig")
    assert load_config({}, {}, str(file)).name == "ü"
    file.write_text('name = "ü"', encoding="utf-16")
    with pytest.raises(ConfigError, match=r"node\.toml is not text in UTF-8: save it as UTF-8"):
        load_config({}, {}, str(file))


def test_scrubbing_has_a_rate_or_is_disabled(tmp_path: Path) -> None:
    assert load_config({}, {}).scrub_bytes_s == 4 * 1024 * 1024
    assert load_config({}, {"QUORUMLOG_SCRUB_BYTES_S": "0"}).scrub_bytes_s == 0
    file = tmp_path / "node.toml"
    file.write_text("scrub_bytes_s = 4096")
    assert load_config({}, {}, str(file)).scrub_bytes_s == 4096
    for rate in (-1, 4095, 1024**3 + 1):
        with pytest.raises(ConfigError, match=rf"^scrub_bytes_s must be .*, or 0 .* not {rate}$"):
            NodeConfig(scrub_bytes_s=rate)


@pytest.mark.parametrize("address", ["7400", "host", "host:", ":1", "host:99999", "host:1x"])
def test_an_address_must_be_host_and_port(address: str) -> None:
    with pytest.raises(ConfigError, match="HOST:PORT"):
        NodeConfig(listen=address)


def test_listening_on_all_interfaces_requires_advertise() -> None:
    with pytest.raises(ConfigError, match="advertise"):
        NodeConfig(listen="0.0.0.0:7400")
    assert NodeConfig(listen="0.0.0.0:7400", advertise="db1:7400").advertise == "db1:7400"


@pytest.mark.parametrize(
    ("name", "lowest", "highest"),
    [
        ("retention_interval_ms", 100, 3_600_000),
        ("retention_max_lag_ms", 0, 604_800_000),
        ("leader_return_ms", 0, 3_600_000),
    ],
)
def test_settings_in_milliseconds_have_limits(name: str, lowest: int, highest: int) -> None:
    for value in (lowest, highest):
        assert getattr(load_config({}, {f"QUORUMLOG_{name.upper()}": str(value)}), name) == value
    for value in (lowest - 1, highest + 1):
        with pytest.raises(ConfigError, match=f"{name} must be {lowest} to {highest}, not {value}"):
            NodeConfig(**{name: value})


def test_expect_follows_from_bootstrap_expect_and_join() -> None:
    assert (NodeConfig().expect, NodeConfig(join=("a:1",)).expect) == (1, 0)
    assert NodeConfig(join=("a:1",), bootstrap_expect=1).expect == 1
    assert load_config({}, {"QUORUMLOG_BOOTSTRAP_EXPECT": "0"}).expect == 0
    for number in (-1, 10):
        with pytest.raises(ConfigError, match=f"bootstrap_expect must be 0 to 9, not {number}"):
            NodeConfig(bootstrap_expect=number)
    with pytest.raises(ConfigError, match="whole number"):
        load_config({}, {"QUORUMLOG_BOOTSTRAP_EXPECT": "three"})


def test_gossip_settings_have_a_label_keys_and_a_transition_to_encryption() -> None:
    with pytest.raises(ConfigError, match=r"gossip_verify must be .* not 'all'"):
        NodeConfig(gossip_verify="all")
    with pytest.raises(ConfigError, match="255"):
        NodeConfig(gossip_label="é" * 128)
    steps = [gossip_config(NodeConfig(gossip_verify=step)) for step in ("none", "outgoing", "both")]
    assert [(step.verify_outgoing, step.verify_incoming) for step in steps] == [
        (False, False),
        (True, False),
        (True, True),
    ]
    assert gossip_config(NodeConfig(gossip_label="blue")).label == "blue"


@pytest.mark.parametrize(
    ("setting", "value"),
    [
        ("advertise", "0.0.0.0:7400"),
        ("advertise", "[::]:7400"),
        ("advertise", "0:7400"),
        ("advertise", "224.0.0.1:7400"),
        ("gossip_advertise", "0.0.0.0:7946"),
        ("gossip_advertise", "[::ffff:0.0.0.0]:7946"),
    ],
)
def test_an_address_that_cannot_be_reached_is_not_advertised(setting: str, value: str) -> None:
    with pytest.raises(ConfigError, match=f"^{setting} is .*other nodes cannot connect to it"):
        load_config({setting: value}, {})


class Names:
    """A resolver with the addresses in the table."""

    def __init__(self, **addresses: list[str]) -> None:
        self.table = addresses

    async def addresses(self, host: str, port: int) -> list[tuple[str, int]]:
        if host[0].isdigit():
            return [(host, port)]
        if host not in self.table:
            raise OSError("Name or service not known")
        return [(address, port) for address in self.table[host]]

    async def services(self, name: str) -> list[ServiceTarget]:
        raise AssertionError("no service is asked for")

    def require_services(self) -> None: ...


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        pytest.param({}, None, id="where gossip listens"),
        pytest.param(
            {"listen": "10.0.0.5:7400", "advertise": "198.51.100.1:443"}, None, id="one interface"
        ),
        pytest.param(
            {"listen": "0.0.0.0:7400", "advertise": "198.51.100.1:443"},
            ("198.51.100.1", 0),
            id="the host of advertise",
        ),
        pytest.param(
            {"listen": "10.0.0.5:7400", "gossip": "0.0.0.0:7946"},
            ("10.0.0.5", 0),
            id="the host of listen",
        ),
        pytest.param(
            {"listen": "0.0.0.0:7400", "advertise": "db1:7400"},
            ("10.0.0.7", 0),
            id="an address of the name, in the family that the socket hears",
        ),
        pytest.param(
            {"listen": "0.0.0.0:7400", "advertise": "debian:7400"}, None, id="known here only"
        ),
        pytest.param({"listen": "0.0.0.0:7400", "advertise": "new:7400"}, None, id="not in DNS"),
        pytest.param(
            {"gossip_advertise": "198.51.100.1:17946", "advertise": "db1:7400"},
            ("198.51.100.1", 17946),
            id="given",
        ),
    ],
)
async def test_the_gossip_address_follows_from_advertise(
    settings: dict[str, str], expected: tuple[str, int] | None
) -> None:
    names = Names(db1=["fd00::7", "10.0.0.7"], debian=["127.0.1.1"])
    assert await gossip_advertise(load_config(settings, {}), names) == expected
