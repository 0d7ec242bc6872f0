"""Collects the parts of a debug bundle, the ZIP file that ``quorumlog debug bundle`` writes.

Each part becomes one file. There are three sources: the versions of this program, the cluster
(status, topics, consumer groups, metrics), and the machine of a node (settings, names of files, log
output). A bundle is needed when something is broken. So a part that fails is listed as missing, and
stops no other. Secrets are removed when the file is written.

The command (``commands.py``) calls :func:`add_versions`, :func:`add_node` and :func:`add_cluster`.
They also pass each token and key file that they meet to ``Bundle.redaction``, which later removes
those secrets from all parts.
"""

import asyncio
import hashlib
import json
import os
import platform
import re
import shutil
import ssl
import stat
import sys
import zipfile
from collections.abc import Awaitable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import asdict
from datetime import UTC, datetime
from importlib import metadata
from pathlib import Path
from typing import IO, Any, Final

import click
import h11

from quorumlog._base.runtime.tasks import gather
from quorumlog._shared.net.addresses import is_loopback, parse_address
from quorumlog._shared.net.tls.certificates import Certificates
from quorumlog._shared.permissions.tokens import VARIABLE, bearer, chosen_token
from quorumlog.cli.connect import CliContext, chosen_access, destination, new_client
from quorumlog.cli.debug.redaction import REDACTED, Redaction
from quorumlog.client.admin.models import NodeInfo
from quorumlog.client.client import AsyncClient
from quorumlog.client.groups.admin import groups_among
from quorumlog.client.groups.shared import list_shared
from quorumlog.client.reports.documents import group_document
from quorumlog.client.routing.nodes import FIRST_ATTEMPT_TIMEOUT_S
from quorumlog.errors import ConfigError, QuorumlogError, Unavailable
from quorumlog.protocol.names import SHARED_GROUPS
from quorumlog.protocol.shared_directory import IDENTITY_NAME
from quorumlog.server.node.config import PREFIX, load_config

MAX_TEXT_BYTES: Final = 16 * 1024 * 1024
"""Of one log, and of the metrics of one node."""
MAX_LISTED_FILES: Final = 100_000
MAX_SHARED_GROUPS: Final = 1000

_PARALLEL_GROUPS: Final = 16
_GRACE_S: Final = 0.5
"""After its own time limit, the client raises an error that has the cause."""
_KEY_FILES: Final = ("gossip_keys", "keys", "tls_key")
"""The settings of a node that name files with secrets."""


class Bundle:
    """The parts that were collected so far, and the reasons for the missing ones.

    It holds them until all secrets are known. Only :meth:`write` lets them out.
    """

    def __init__(self) -> None:
        self.parts: dict[str, Any] = {}
        self.missing: dict[str, str] = {}
        self.redaction = Redaction()

    @contextmanager
    def attempt(self, name: str) -> Iterator[None]:
        """List the part ``name`` as missing if the block raises an error."""
        try:
            yield
        except click.ClickException as error:
            self.missing[name] = error.format_message()
        except (QuorumlogError, OSError) as error:
            self.missing[name] = str(error) or "no response within the time of --timeout"
        except Exception as error:  # a bug must not prevent its own report
            self.missing[name] = f"{type(error).__name__}: {error}"

    def write(self, output: IO[bytes]) -> dict[str, Any]:
        """Write the archive, and return its manifest."""
        redaction = self.redaction
        manifest: dict[str, Any] = {
            "created": datetime.now(UTC).isoformat(timespec="seconds"),
            "files": sorted(self.parts),
            "missing": dict(sorted(self.missing.items())),
        }
        with zipfile.ZipFile(output, "w", zipfile.ZIP_DEFLATED) as archive:
            for name, part in {"manifest.json": manifest, **self.parts}.items():
                if not isinstance(part, str):
                    text = json.dumps(redaction.of_document(part), indent=2) + "\n"
                elif name.endswith(".log"):
                    text = redaction.of_log(part)
                else:
                    text = redaction.of_text(part)
                archive.writestr(redaction.of_text(name), text.encode(errors="backslashreplace"))
        return dict(redaction.of_document(manifest))


def add_versions(bundle: Bundle) -> None:
    bundle.redaction.add_secret(os.environ.get(VARIABLE, ""))
    with bundle.attempt("versions.json"):
        packages = {}
        for requirement in ["quorumlog", *(metadata.requires("quorumlog") or ())]:
            name = re.split(r"[^\w.-]", requirement)[0]
            with suppress(metadata.PackageNotFoundError):
                packages[name] = metadata.version(name)
        bundle.parts["versions.json"] = {
            "packages": packages,
            "python": sys.version,
            "openssl": ssl.OPENSSL_VERSION,
            "platform": platform.platform(),
            "processors": os.cpu_count(),
            "variables": sorted(name for name in os.environ if name.startswith(PREFIX)),
        }


# -- the cluster ---------------------------------------------------------------------------------


async def add_cluster(bundle: Bundle, context: CliContext, http: Sequence[str]) -> None:
    """Add what the cluster tells. This takes at most about twice the time limit of ``context``.

    ``http`` has the values of ``--http``: the addresses to ask for metrics, instead of those that
    the nodes announce."""
    with bundle.attempt("cluster"):
        name, access = chosen_access(context)
        bundle.redaction.add_key_file(access.tls_key or "")
        _, tls, token = destination(context)
        token = chosen_token(token)
        bundle.redaction.add_secret(token)
        tls_context = Certificates(tls).current().client_context if tls else None
        async with new_client(context) as client:
            bundle.parts["connection.json"] = {
                "context": name,
                "servers": list(client._nodes.servers),
                "has_tls": tls is not None,
                "has_token": bool(token),
            }
            await _Survey(bundle, client, context.timeout_s, tls_context).run(http, token)


class _Survey:
    """The questions to the cluster, in two rounds whose parts run concurrently.

    The first round learns the nodes and the consumer groups, and the second asks about each of
    them.
    """

    def __init__(
        self, bundle: Bundle, client: AsyncClient, timeout_s: float, tls: ssl.SSLContext | None
    ) -> None:
        self._bundle = bundle
        self._client = client
        self._timeout_s = timeout_s
        self._tls = tls
        self._nodes: Sequence[NodeInfo] = ()
        self._groups: Sequence[str] = ()
        self._has_shared_groups = False
        self._group_slots = asyncio.Semaphore(_PARALLEL_GROUPS)

    async def run(self, http: Sequence[str], token: str) -> None:
        """Ask both rounds. ``http`` has the addresses of ``--http``, which replace the HTTP
        ports that the nodes announce."""
        parts: dict[str, Awaitable[Any]] = {
            "status.json": self._status(),
            "topics.json": self._topics(),
            "whoami.json": self._whoami(),
        }
        for address in http:
            plain = address.removeprefix("http://")
            # An address that the user wrote with http:// is asked without TLS.
            metrics = _get_metrics(plain, self._tls if plain == address else None, token)
            parts[f"metrics/{_file_name(plain)}.txt"] = metrics
        # Without a majority, the status asks the other nodes after the first one, and one may hang.
        await self._collect(parts, self._timeout_s + min(self._timeout_s, FIRST_ATTEMPT_TIMEOUT_S))

        parts = {f"groups/{name}.json": self._group(name) for name in self._groups}
        for name in await self._shared_groups():
            parts[f"groups/{_shared_file_name(name)}.json"] = self._group(name)
        for node in self._nodes:
            name = _file_name(f"{node.name}-{node.id[:8]}")
            parts[f"status/{name}.json"] = self._status_of(node)
            if not http:
                parts[f"metrics/{name}.txt"] = self._metrics_of(node, token)
        await self._collect(parts, self._timeout_s)
        if "topics.json" in self._bundle.missing:
            self._bundle.missing["groups"] = "they are found in the list of topics"
        if not (self._nodes or http):
            self._bundle.missing["metrics"] = "no node is known: name the HTTP ports with --http"

    async def _collect(self, parts: Mapping[str, Awaitable[Any]], limit_s: float) -> None:
        """Await all ``parts`` concurrently, and add each to the bundle under its name. A part
        that fails or is late is listed as missing."""

        async def add(name: str, part: Awaitable[Any]) -> None:
            with self._bundle.attempt(name):
                async with asyncio.timeout(limit_s + _GRACE_S):
                    self._bundle.parts[name] = await part

        await gather(*(add(*part) for part in parts.items()))

    async def _status(self) -> Any:
        status = await self._client.cluster_status()
        self._nodes = [node for node in status.nodes if node.standing != "removed"]
        return asdict(status)

    async def _topics(self) -> Any:
        topics = await self._client.list_topics()
        tables = [topic.name for topic in topics if topic.config.table]
        self._groups = list(groups_among(tables))
        self._has_shared_groups = SHARED_GROUPS in tables
        return [asdict(topic) for topic in topics]

    async def _shared_groups(self) -> Sequence[str]:
        """Return the first groups in the shared table. It may have no leader, so this is no part of
        the list of topics."""
        names: list[str] = []
        if self._has_shared_groups:
            with self._bundle.attempt("shared groups"):
                async with asyncio.timeout(self._timeout_s + _GRACE_S):
                    names = await list_shared(self._client._groups, MAX_SHARED_GROUPS)
        if len(names) > MAX_SHARED_GROUPS:
            self._bundle.missing["shared groups"] = f"it has only the first {MAX_SHARED_GROUPS}"
        return names[:MAX_SHARED_GROUPS]

    async def _whoami(self) -> Any:
        return asdict(await self._client.whoami())

    async def _group(self, name: str) -> Any:
        async with self._group_slots:
            return group_document(await self._client.group(name).describe())

    async def _status_of(self, node: NodeInfo) -> Any:
        """Return the status as one node sees it. Nodes that cannot reach each other have different
        views."""
        if (status := await self._client._status_of(node.address)) is None:
            raise Unavailable(f"the node does not respond at {node.address}")
        return asdict(status)

    async def _metrics_of(self, node: NodeInfo, token: str) -> str:
        """Return the metrics of a node, from the HTTP address that it announces.

        The token goes only to a running node, and to the host that its gRPC calls go to. At the
        loopback address of another machine, any program of this one may listen.
        """
        advice = "name the HTTP port of the node with --http"
        if not (address := node.http_address):
            raise Unavailable(f"the node has no HTTP port: {advice}")
        host, grpc_host = (parse_address("a node", each)[0] for each in (address, node.address))
        is_same_host = host == grpc_host or (is_loopback(host) and is_loopback(grpc_host))
        tls = self._tls if node.tls_mode == "require" else None
        # With tls_mode accept and prefer, the HTTP port has no TLS.
        is_trusted = is_same_host and node.state == "alive" and tls is self._tls
        try:
            text = await _get_metrics(address, tls, token if is_trusted else "")
        except (Unavailable, OSError, h11.ProtocolError) as error:
            how = ", without the token" if token and not is_trusted else ""
            raise Unavailable(f"{address}{how}: {error}: {advice}") from error
        if f'node_id="{node.id}"' not in text:
            raise Unavailable(f"{address} does not belong to this node: {advice}")
        return text


async def _get_metrics(address: str, tls: ssl.SSLContext | None, token: str) -> str:
    """Get ``/metrics``. Unlike urllib, this can be cancelled, and takes the token to no proxy or
    redirection."""
    reader, writer = await asyncio.open_connection(*parse_address("--http", address), ssl=tls)
    try:
        connection = h11.Connection(h11.CLIENT)
        status = 0
        body = bytearray()
        headers = [("Host", address), *bearer(token)]
        writer.write(connection.send(h11.Request(method="GET", target="/metrics", headers=headers)))
        while not isinstance(event := connection.next_event(), h11.EndOfMessage):
            if isinstance(event, h11.Response):
                status = event.status_code
            elif isinstance(event, h11.Data):
                body += event.data
            else:
                connection.receive_data(await reader.read(64 * 1024))
            if len(body) > MAX_TEXT_BYTES:
                raise Unavailable(f"the response has more than {MAX_TEXT_BYTES} bytes")
    finally:
        writer.transport.abort()
    if status != 200:
        raise Unavailable(f"GET /metrics has status {status}")
    return body.decode(errors="replace")


def _file_name(text: str) -> str:
    return re.sub(r"[^A-Za-z0-9._-]", "_", text)


def _shared_file_name(group: str) -> str:
    """The id of a shared group can be any text. The digest keeps similar ones apart."""
    digest = hashlib.sha256(group.encode()).hexdigest()
    return f"{_file_name(group[:100])}-{digest[:8]}"


# -- the machine of a node -----------------------------------------------------------------------


def add_node(
    bundle: Bundle, config: str | None, data_dir: str | None, logs: Sequence[str], log_lines: int
) -> None:
    """Add what the files of a node on this machine tell: its settings, its identity, the names
    of its files, and the end of each log output."""
    if config is not None or data_dir is not None:
        with bundle.attempt("node/settings.json"):
            settings = bundle.parts["node/settings.json"] = _settings(bundle, config, data_dir)
            data_dir = settings["data_dir"]
    if data_dir is not None:
        with bundle.attempt("node/files.txt"):
            bundle.parts["node/disk.json"] = shutil.disk_usage(data_dir)._asdict()
            bundle.parts["node/files.txt"] = _listing(bundle, data_dir)
        with bundle.attempt("node/identity.json"):
            bundle.parts["node/identity.json"] = json.loads(
                Path(data_dir, IDENTITY_NAME).read_bytes()
            )
    for number, path in enumerate(logs, 1):
        stem = "stdin" if path == "-" else _file_name(Path(path).stem)
        name = f"logs/{number}-{stem}.log"
        with bundle.attempt(name):
            bundle.parts[name] = _last_lines(path, log_lines)


def _settings(bundle: Bundle, config: str | None, data_dir: str | None) -> dict[str, Any]:
    """Return the node's settings, and tell the bundle's redaction about the secrets that they
    name."""
    try:
        settings = asdict(load_config({"data_dir": data_dir}, os.environ, config))
    except ConfigError as error:
        # The invalid value may be a secret in the wrong place.
        raise ConfigError(str(error).partition(", not ")[0]) from None
    for name in _KEY_FILES:
        path = settings[name]
        bundle.redaction.add_key_file(path)
        if path and not os.path.exists(path):  # it may be the key itself
            bundle.redaction.add_secret(path.removeprefix(os.getcwd()).lstrip("/"))
            settings[name] = f"{REDACTED}: no such file"
    return {"note": "from the file and the environment, without the flags of the node"} | settings


def _listing(bundle: Bundle, top: str) -> str:
    """Return a line for each file: mode, owner, bytes, time of its last change, and path."""

    def note(error: OSError) -> None:
        bundle.missing["a part of node/files.txt"] = str(error)

    lines: list[str] = []
    for directory, below, files in os.walk(top, onerror=note):
        below.sort()
        for path in (os.path.join(directory, name) for name in sorted(files)):
            if len(lines) == MAX_LISTED_FILES:
                note(OSError(f"the directory has more than {MAX_LISTED_FILES} files"))
                return "".join(lines)
            try:
                status = os.lstat(path)
            except OSError as error:  # for example, the node has deleted the file
                note(error)
                continue
            changed = datetime.fromtimestamp(status.st_mtime, UTC).isoformat(timespec="seconds")
            about = (
                f"{stat.filemode(status.st_mode)} {status.st_uid} {status.st_size:>12} {changed}"
            )
            lines.append(f"{about} {os.path.relpath(path, top)}\n")
    return "".join(lines)


def _last_lines(path: str, count: int) -> str:
    """Return the last ``count`` lines of a file, or of stdin for ``-``,
    within ``MAX_TEXT_BYTES``."""
    with nullcontext(sys.stdin.buffer) if path == "-" else open(path, "rb") as file:
        if file.seekable():
            file.seek(max(file.seek(0, os.SEEK_END) - MAX_TEXT_BYTES - 1, 0))
        data = bytearray()
        while chunk := file.read(1024 * 1024):
            data += chunk
            del data[: -MAX_TEXT_BYTES - 1]
    # The segments of a node are called logs too, and their records must stay out of a bundle.
    # Control bytes show such a file. Zero is not among them: a crash can leave zeros in text.
    if re.search(rb"[\x01-\x06]", data):
        raise ConfigError(f"{path} is not text, and may have records: pass the output of the node")
    lines = data.splitlines(keepends=True)
    if len(data) > MAX_TEXT_BYTES:
        del lines[0]  # a line that was cut may begin with the rest of a secret
    return b"".join(lines[-count:]).decode(errors="backslashreplace")
