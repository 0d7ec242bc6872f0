"""The settings of a node: from flags, the environment, a TOML file, or defaults, in this order of
precedence."""

import os
from collections.abc import Collection, Mapping
from dataclasses import dataclass, fields
from pathlib import Path
from typing import TYPE_CHECKING, Any

from quorumlog._base.runtime.budgets import MIN_TOTAL_BYTES
from quorumlog._base.runtime.system import NO_EXTENSIONS, absolute_path, refuse_address
from quorumlog._base.scalars import convert_fields
from quorumlog._base.text import NotText, text_of
from quorumlog._shared.net.addresses import check_can_be_dialled, is_wildcard, parse_address
from quorumlog._shared.net.tls.settings import Tls, check_mode, tls_of
from quorumlog.errors import ConfigError
from quorumlog.log.throttle import MIN_BYTES_S
from quorumlog.protocol.releases import level_text
from quorumlog.server.metadata.levels import LEVELS, OLDEST
from quorumlog.types import MAX_CONFIGURED_RECORD_BYTES, MAX_RECORD_BYTES

if TYPE_CHECKING:

    class PathSetting:
        """Lets type checkers accept any path for a setting that is read as an absolute str.

        They cannot see that a str is a valid default, so those assignments are ignored.
        """

        def __get__(self, instance: object, owner: type | None = None) -> str: ...
        def __set__(self, instance: object, value: str | os.PathLike[str]) -> None: ...

else:
    PathSetting = str

PREFIX = "QUORUMLOG_"
HTTP_AUTO = "auto"
HTTP_OFF = "off"
DEFAULT_OBJECT_CACHE_BYTES = 128 * 1024 * 1024
_CLIENT_VARIABLES = {
    "QUORUMLOG_SERVER",
    "QUORUMLOG_FENCING_TOKEN",
    "QUORUMLOG_TOKEN",
    "QUORUMLOG_CONTEXT",
}
_PATHS = ("data_dir", "gossip_keys", "keys", "tls_ca", "tls_cert", "tls_key", "audit_log")


@dataclass(frozen=True, slots=True)
class NodeConfig:
    """The settings of a node, for ``Node(config)``. A client needs none of them.

    The flag for ``data_dir`` is ``--data-dir``, and the environment variable
    ``QUORUMLOG_DATA_DIR``; the others are named in the same way.

    Paths are made absolute when the object is created, and ``~`` is expanded: a later ``os.chdir``
    changes nothing.
    """

    data_dir: PathSetting = "./quorumlog-data"  # type: ignore[assignment]
    """Directory with the node's identity, logs and votes. It is created if it is missing. Each node
    needs its own."""
    listen: str = "127.0.0.1:7400"
    """HOST:PORT of the gRPC endpoint. Port 0 takes a free port. Nodes on other machines need an
    address that they can reach."""
    gossip: str = ""
    """HOST:PORT of the gossip endpoint, UDP and TCP. Empty: the host of ``listen``, port 7946."""
    gossip_keys: PathSetting = ""  # type: ignore[assignment]
    """File with the keys that encrypt gossip, the same on every node: see
    docs/operations/discovery.md. Empty: gossip is not encrypted. The file is read again when it
    changes."""
    gossip_label: str = ""
    """Name of the gossip network, up to 255 bytes. Nodes with different labels ignore each other,
    so two clusters on one network cannot merge by mistake."""
    gossip_verify: str = "both"
    """Has an effect with ``gossip_keys``. ``both``: send encrypted and accept only encrypted
    messages. ``outgoing``: send encrypted and accept all. ``none``: send unencrypted and accept
    all. To encrypt the gossip of a running cluster, set ``none`` on all nodes, then ``outgoing``,
    then ``both``."""
    advertise: str = ""
    """HOST:PORT at which other nodes and clients reach this node's gRPC endpoint. Port 0: the port
    of ``listen``. Empty: the same as ``listen``. Required when ``listen`` is 0.0.0.0 or [::], or
    when other nodes reach it at a mapped port."""
    join: tuple[str, ...] = ()
    """Gossip endpoints of any nodes of the cluster: HOST:PORT, dns+a://HOST:PORT (all addresses of
    the name) or dns+srv://_SERVICE._PROTOCOL.NAME."""
    name: str = ""
    """Name that is shown for this node, up to 64 characters. Empty: made from the node's id."""
    rack: str = ""
    """Rack or zone of this node, up to 64 bytes. The voters of the metadata and the replicas of
    each partition are spread over racks."""
    bootstrap_expect: int | None = None
    """Form a cluster when this number of nodes have found each other, 0 to 9. 0: only join an
    existing cluster. Not set: 1 without ``join``, otherwise 0. Use an odd number. With ``join``, 1
    only joins as well."""
    election_timeout_ms: int = 300
    """A follower starts an election after one to two times this without a leader. A higher value
    tolerates slower disks and networks, a lower one fails over faster. 50 to 60000."""
    heartbeat_ms: int = 50
    """Interval between the heartbeats of a leader. At least 5, at most a third of
    ``election_timeout_ms``."""
    segment_bytes: int = 64 * 1024 * 1024
    """Size at which a log starts a new file. 8 MiB to 2 GiB."""
    fsync_interval_ms: int = 1_000
    """For topics with ``fsync`` = ``interval``: time after which data is on disk. 10 to 60000."""
    retention_interval_ms: int = 30_000
    """How often the node looks for records to delete or compact. 100 to 3600000."""
    leader_return_ms: int = 10_000
    """A restarted node leads its preferred partitions again after this time. A higher value moves
    leaders less often when a node is unstable. 0 to 3600000."""
    retention_max_lag_ms: int = 900_000
    """Deleted records stay on disk for a follower that still needs them, unless it has been silent
    for this time. It then starts again from its leader's state. 0 to 604800000 (a week)."""
    keys: PathSetting = ""  # type: ignore[assignment]
    """File with the keys that encrypt this node's logs: see docs/operations/encryption.md. Empty:
    they are not encrypted. Each node may have its own keys."""
    scrub_bytes_s: int = 4 * 1024 * 1024
    """Rate at which the logs are checked for corruption in the background, in bytes per second over
    all partitions. 4 KiB to 1 GiB. 0: never."""
    compaction_bytes_s: int = 16 * 1024 * 1024
    """Rate at which compaction reads and writes, in bytes per second over all partitions. The
    default takes about a quarter of a core while it runs. 4 KiB to 1 GiB."""
    disk_reserve_bytes: int = 32 * 1024 * 1024
    """Disk space that is kept for elections, metadata and deletions when the disk is full, at most
    a sixteenth of the disk. 0 to 64 GiB. 0: a full disk does not recover by itself."""
    max_record_bytes: int = MAX_RECORD_BYTES
    """Limit of key, value and headers of one record together. 1 KiB to 3 MiB."""
    log_level: str = ""
    """``debug``, ``info``, ``warning`` or ``error``. Empty: ``info`` for ``quorumlog serve``; in
    another program, the level that its ``logging`` is configured to. The level holds for all nodes
    of a process."""
    log_format: str = "auto"
    """Log output of ``quorumlog serve``. ``console``: for people. ``json``: one object per line.
    ``auto``: ``console`` on a terminal, otherwise ``json``."""
    gossip_advertise: str = ""
    """HOST:PORT at which other nodes reach this node's gossip endpoint. Port 0: the port of
    ``gossip``. Empty: the address of ``gossip``, or the host of ``advertise`` when ``gossip``
    listens on all interfaces. A host name is resolved once, when the node starts."""
    stream_port: int | None = None
    """TCP port, on the host of ``listen``, to which nodes and Python clients move their busy gRPC
    streams for a lower latency. If they cannot reach it, they stay on gRPC. Set it to open the port
    in a firewall. Not set: a free port, or none if ``advertise`` has another port than ``listen``.
    0: none."""
    tls_ca: PathSetting = ""  # type: ignore[assignment]
    """PEM file with the authorities that issue the certificates of nodes and clients: see
    docs/operations/tls.md. Empty: no TLS. The three files for TLS are read again when they
    change."""
    tls_cert: PathSetting = ""  # type: ignore[assignment]
    """PEM file with the certificate of this node. It must be valid for the host of ``advertise``
    and for ``node.quorumlog.internal``."""
    tls_key: PathSetting = ""  # type: ignore[assignment]
    """PEM file with the key of that certificate, without a password."""
    tls_mode: str = ""
    """``require``: use only TLS. ``prefer``: also accept clear text. ``accept``: accept both, and
    connect to other nodes in clear text. To change a running cluster to TLS, set ``accept`` on all
    nodes, then ``prefer``, then ``require``. Empty: ``require`` if there is a certificate."""
    http: str = ""
    """HOST:PORT of the HTTP endpoint, with metrics, health checks and the JSON API. Port 0 takes a
    free port. ``auto``: the host of ``listen``, port 7480; if that cannot be used, the node warns
    and runs without it. ``off``: none. Empty: ``auto`` for ``quorumlog serve``, and ``off`` in
    another program."""
    http_api: str = HTTP_AUTO
    """Whether the HTTP endpoint serves the JSON API, which can read and change data: see
    docs/guides/http.md. ``on``, ``off``, or ``auto``: only if the endpoint listens on loopback, or
    if ``tls_mode`` is ``require``."""
    http_hosts: tuple[str, ...] = ()
    """Further host names under which callers reach the HTTP endpoint without TLS. IP addresses,
    ``localhost`` and the hosts in the other settings are always accepted. ``*`` accepts all names,
    and gives up the protection against DNS rebinding."""
    metrics_max_names: int = 200
    """Number of topics, and of groups, that get their own series in the metrics of this node. The
    others share one. 0 to 100000."""
    auth_mode: str = "certificates"
    """How callers authenticate: see docs/operations/permissions.md. ``certificates``: with TLS,
    each caller needs a certificate, and may also send a token. ``tokens``: no caller is asked for a
    certificate. Clients send tokens, and nodes prove that they have a key of ``gossip_keys``."""
    audit_log: PathSetting = ""  # type: ignore[assignment]
    """File to which administrative calls and refusals are appended, as lines of JSON. Empty: they
    go to the log of the node."""
    initial_feature_level: str = ""
    """Feature level of a cluster that this node forms: see docs/operations/upgrade.md. Empty:
    the highest level. This release has only ``0.6``. It has no effect on an existing cluster."""
    kafka: str = ""
    """HOST:PORT at which the node serves Kafka clients: see docs/guides/kafka.md. Port 0 takes a
    free port. Empty: none."""
    kafka_advertise: str = ""
    """HOST:PORT at which Kafka clients reach this node. Empty: ``kafka``, with the host of
    ``advertise`` if that listens on all interfaces."""
    kafka_auto_partitions: int = 1
    """Number of partitions of a topic that is created because a Kafka client asks for it. 0:
    such topics are not created."""
    object_storage: str = ""
    """Bucket for the old records of topics with local retention, the same on every node: see
    docs/operations/object-storage.md. ``s3://BUCKET/FOLDER``, ``gs://…``, ``az://…``, or a folder
    that all nodes share. Empty: none."""
    object_cache_bytes: int = DEFAULT_OBJECT_CACHE_BYTES
    """Memory for records that were read from ``object_storage``. A replay uses about 16 MiB of it
    to read ahead. 8 MiB to 64 GiB. The default value is lowered to a sixteenth of a worker's
    ``memory_bytes``."""
    workers: int | None = None
    """Number of processes of ``quorumlog serve``, each with its own partitions: see
    docs/operations/workers.md. 1 to 256, and at most one for each core. Not set: as many as
    ``data_dir`` has, and 1 for a new one."""
    memory_bytes: int | None = None
    """Memory of the node, which its workers share equally: see docs/operations/capacity.md. All
    buffers and caches are sized by it. At least 256 MiB. Not set: the limit of its own container or
    systemd unit, and half of that in another program. Otherwise 2 GiB for each worker, and at most
    half of the machine, LXC container or slice. A value above the limit causes a warning."""

    def __post_init__(self) -> None:
        convert_fields(self)
        for each in fields(self):
            if each.name not in _PATHS:
                _check_type(each.name, getattr(self, each.name), each.type)
        self._check_addresses()
        self._check_numbers()
        self._check_texts()
        self._resolve_paths()
        check_mode(self.tls_mode, self.tls)
        _check_auth_mode(self)
        _check_initial_level(self.initial_feature_level)
        self._check_can_be_reached()

    def _check_addresses(self) -> None:
        parse_address("listen", self.listen)
        if self.gossip:
            parse_address("gossip", self.gossip)
        if self.http not in ("", HTTP_AUTO, HTTP_OFF):
            _check_http_address(self.http)
        if self.http_api not in (HTTP_AUTO, "on", HTTP_OFF):
            raise ConfigError(f"http_api must be auto, on or off, not {self.http_api!r}")
        for host in self.http_hosts:
            if ":" in host or "/" in host or ("*" in host and host != "*"):
                raise ConfigError(f"http_hosts must have names without ports, or *, not {host!r}")
        if self.kafka:
            parse_address("kafka", self.kafka)
        elif self.kafka_advertise:
            raise ConfigError("kafka_advertise needs the setting kafka, the address to listen at")
        _within("kafka_auto_partitions", self.kafka_auto_partitions, 0, 1024)
        for name in ("advertise", "gossip_advertise", "kafka_advertise"):
            if getattr(self, name):
                check_can_be_dialled(name, getattr(self, name))
        for seed in self.join:
            # Here, because a node without a network does not need gossip.
            from quorumlog.discovery.seeds import parse_seed

            parse_seed(seed)

    def _check_numbers(self) -> None:
        if self.bootstrap_expect is not None:
            _within("bootstrap_expect", self.bootstrap_expect, 0, 9)
        if self.workers is not None:
            _within("workers", self.workers, 1, 256)
        if self.memory_bytes is not None:
            _within("memory_bytes", self.memory_bytes, MIN_TOTAL_BYTES, 1 << 50)
        if self.stream_port is not None:
            _within("stream_port", self.stream_port, 0, 65_535)
        _within("metrics_max_names", self.metrics_max_names, 0, 100_000)
        _within("election_timeout_ms", self.election_timeout_ms, 50, 60_000)
        _within("segment_bytes", self.segment_bytes, 8 << 20, 2 << 30)
        _within("fsync_interval_ms", self.fsync_interval_ms, 10, 60_000)
        _within("retention_interval_ms", self.retention_interval_ms, 100, 3_600_000)
        _within("leader_return_ms", self.leader_return_ms, 0, 3_600_000)
        _within("retention_max_lag_ms", self.retention_max_lag_ms, 0, 604_800_000)
        if self.scrub_bytes_s:
            otherwise = ", or 0 to disable scrubbing"
            _within("scrub_bytes_s", self.scrub_bytes_s, MIN_BYTES_S, 1 << 30, otherwise)
        _within("compaction_bytes_s", self.compaction_bytes_s, MIN_BYTES_S, 1 << 30)
        _within("disk_reserve_bytes", self.disk_reserve_bytes, 0, 64 << 30)
        _within("max_record_bytes", self.max_record_bytes, 1 << 10, MAX_CONFIGURED_RECORD_BYTES)
        _within("heartbeat_ms", self.heartbeat_ms, 5, self.election_timeout_ms // 3)
        _within("object_cache_bytes", self.object_cache_bytes, 8 << 20, 64 << 30)

    def _check_texts(self) -> None:
        if self.log_level not in ("", "debug", "info", "warning", "error"):
            raise ConfigError(
                f"log_level must be debug, info, warning or error, not {self.log_level!r}"
            )
        if self.log_format not in ("auto", "console", "json"):
            raise ConfigError(f"log_format must be auto, console or json, not {self.log_format!r}")
        if self.gossip_verify not in ("both", "outgoing", "none"):
            raise ConfigError(
                f"gossip_verify must be both, outgoing or none, not {self.gossip_verify!r}"
            )
        if len(self.gossip_label.encode()) > 255:
            raise ConfigError(
                f"gossip_label must have at most 255 bytes, not {len(self.gossip_label.encode())}"
            )
        if len(self.name) > 64:
            raise ConfigError(f"name must have at most 64 characters, not {len(self.name)}")
        if len(self.name.encode(errors="replace")) > 128:
            size_bytes = len(self.name.encode(errors="replace"))
            raise ConfigError(f"name must have at most 128 bytes in UTF-8, not {size_bytes}")
        if len(self.rack.encode()) > 64 or not self.rack.isprintable():
            raise ConfigError(f"rack must have at most 64 bytes, all printable, not {self.rack!r}")

    def _resolve_paths(self) -> None:
        """Make all paths absolute, so that they mean the same files after ``os.chdir``."""
        if not self.data_dir:
            raise ConfigError("data_dir must not be empty: set it to a directory")
        refuse_address("data_dir", self.data_dir)
        for name in _PATHS:
            if getattr(self, name):
                object.__setattr__(self, name, absolute_path(name, getattr(self, name)))
        if self.object_storage:
            from quorumlog._shared.net.buckets.locations import resolved_location

            location = resolved_location("object_storage", self.object_storage)
            object.__setattr__(self, "object_storage", location)

    def _check_can_be_reached(self) -> None:
        host, _ = parse_address("listen", self.listen)
        if not self.advertise and is_wildcard(host):
            raise ConfigError(
                f"listen is {self.listen}, and other nodes cannot connect to it: set advertise "
                "to the HOST:PORT at which they reach this node"
            )

    @property
    def expect(self) -> int:
        """The number of nodes that form the cluster. 0: this node only joins an existing one."""
        if self.bootstrap_expect is not None:
            return self.bootstrap_expect
        return 0 if self.join else 1

    @property
    def tls(self) -> Tls | None:
        """The files for TLS, which a client of this node can use as well."""
        paths = {"tls_ca": self.tls_ca, "tls_cert": self.tls_cert, "tls_key": self.tls_key}
        return tls_of(paths, is_node=True)

    @property
    def uses_tokens(self) -> bool:
        return self.auth_mode == "tokens"

    @property
    def gossip_address(self) -> tuple[str, int]:
        if self.gossip:
            return parse_address("gossip", self.gossip)
        return parse_address("listen", self.listen)[0], 7946


def _check_type(name: str, value: object, kind: Any) -> None:
    """Raise ConfigError if the type of ``value`` is not that of its annotation."""
    if kind is str:
        wanted, is_valid = "a str", isinstance(value, str)
    elif kind in (int, int | None):
        wanted = "a whole number"
        is_valid = isinstance(value, int | float) or (value is None and kind is not int)
    else:
        wanted = "a list of HOST:PORT" if name == "join" else "a list of str"
        is_valid = (
            isinstance(value, Collection)
            and not isinstance(value, str)
            and all(isinstance(each, str) for each in value)
        )
    if not is_valid:
        raise ConfigError(f"{name} must be {wanted}, not {value!r}")


def _check_auth_mode(config: NodeConfig) -> None:
    if config.auth_mode not in ("certificates", "tokens"):
        raise ConfigError(f"auth_mode must be certificates or tokens, not {config.auth_mode!r}")
    if config.uses_tokens and not (config.gossip_keys and config.gossip_verify == "both"):
        raise ConfigError(
            "with auth_mode tokens, nodes prove themselves by their gossip key: set gossip_keys, "
            "and leave gossip_verify at both"
        )


def _check_initial_level(value: str) -> None:
    known = [level_text(level) for level in LEVELS if level >= OLDEST]
    if value and value not in known:
        raise ConfigError(
            f"initial_feature_level must be {' or '.join(known)}, not {value!r}: remove the "
            "setting, because this release raises a cluster with a lower level"
        )


def _check_http_address(value: str) -> None:
    try:
        parse_address("http", value)
    except ConfigError:
        raise ConfigError(
            f"http must be HOST:PORT, {HTTP_AUTO} or {HTTP_OFF}, not {value!r}"
        ) from None


def _within(name: str, value: int, lowest: int, highest: int, otherwise: str = "") -> None:
    if not lowest <= value <= highest:
        raise ConfigError(f"{name} must be {lowest} to {highest}{otherwise}, not {value}")


def load_config(
    flags: Mapping[str, Any],
    environ: Mapping[str, str],
    config_file: str | None = None,
) -> NodeConfig:
    """Load the settings of a node.

    Args:
        flags: by field name. None and empty sequences mean that a flag is not set.
        environ: the environment, with variables like ``QUORUMLOG_DATA_DIR``. Others are ignored;
            :func:`unknown_variables` finds mistyped ones.
        config_file: a TOML file with the field names as keys. Default: ``QUORUMLOG_CONFIG``.

    Raises:
        ConfigError: the file cannot be read or has an unknown key, or a value is invalid.
    """
    known = {field.name: field for field in fields(NodeConfig)}
    values: dict[str, Any] = {}
    config_file = config_file or environ.get(f"{PREFIX}CONFIG")
    if config_file:
        values.update(read_settings(config_file))
    for variable, text in sorted(environ.items()):
        name = variable.removeprefix(PREFIX).lower()
        if variable.startswith(PREFIX) and name in known:
            values[name] = _convert(f"{variable} in the environment", text, known[name].type)
    for name, value in flags.items():
        if value is not None and value != ():
            values[name] = value
    return NodeConfig(**values)


def unknown_variables(environ: Mapping[str, str]) -> list[str]:
    """Return the variables with the prefix of settings that are not settings. They may be
    mistyped."""
    known = {f"{PREFIX}{field.name.upper()}" for field in fields(NodeConfig)}
    known |= {f"{PREFIX}CONFIG", NO_EXTENSIONS, *_CLIENT_VARIABLES}
    return sorted(name for name in environ if name.startswith(PREFIX) and name not in known)


def read_settings(path: str) -> dict[str, Any]:
    """Return the settings in a TOML file, by field name. Raises ConfigError."""
    import difflib
    import tomllib

    known = {field.name: field for field in fields(NodeConfig)}
    path = absolute_path("config", path)
    try:
        raw = tomllib.loads(text_of(Path(path).read_bytes()))
    except OSError as error:
        raise ConfigError(
            f"the configuration file {path} cannot be read: {error.strerror}"
        ) from error
    except NotText as error:
        raise ConfigError(f"the configuration file {path} {error}") from error
    except (ValueError, RecursionError) as error:
        # TOML with too many digits or brackets raises these errors directly.
        raise ConfigError(f"the configuration file {path} is not valid TOML: {error}") from error
    values: dict[str, Any] = {}
    for key, value in raw.items():
        if key not in known:
            near = difflib.get_close_matches(key, known, 1)
            hint = f"; the most similar setting is {near[0]}" if near else ""
            raise ConfigError(f"{path} has the unknown setting {key!r}{hint}")
        values[key] = _convert(f"{key} in {path}", value, known[key].type)
    return values


def _convert(where: str, value: Any, kind: Any) -> Any:
    if kind in (int, int | None):
        if isinstance(value, bool) or not isinstance(value, int | str):
            raise ConfigError(f"{where} must be a whole number, not {value!r}")
        try:
            return int(value)
        except ValueError:
            raise ConfigError(f"{where} must be a whole number, not {value!r}") from None
    if kind is str:
        if not isinstance(value, str):
            raise ConfigError(f"{where} must be text, not {value!r}")
        return value
    if isinstance(value, str):
        return tuple(part.strip() for part in value.split(",") if part.strip())
    if not isinstance(value, list) or not all(isinstance(part, str) for part in value):
        raise ConfigError(f"{where} must be a list of HOST:PORT, not {value!r}")
    return tuple(value)
