"""Runs nginx, HAProxy and Traefik on loopback, with the configurations of the manual."""

import asyncio
import os
import re
import shutil
import socket
import subprocess
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final
from unittest.mock import patch

import grpc
import pytest

from quorumlog import Tls
from quorumlog._shared.net import channels
from quorumlog._shared.net.addresses import parse_address
from quorumlog.testing.ports import reserve_port, text_of
from support.waiting import wait_for

PROXIES: Final = (
    "nginx, TCP",
    "nginx, HTTP/2",
    "HAProxy, TCP",
    "HAProxy, HTTP/2",
    "Traefik, TCP",
    "Traefik, HTTP/2",
)
"""The headings of the configurations."""
NEWEST_PROXIES: Final = tuple(f"{kind} (newest)" for kind in PROXIES if "Traefik" not in kind)
"""The same with the programs that ``.ci/install`` puts in .cache, instead of the system's."""

_PAGE: Final = Path(__file__).parents[2] / "docs/operations/proxies.md"
_CACHE: Final = Path(__file__).parents[2] / ".cache"
_RAISED_LIMITS: Final = (
    r".*(client_max_body_size|max.concurrent.streams|maxConcurrent|http-reuse).*\n"
)


@contextmanager
def running_proxy(
    kind: str,
    servers: Sequence[str],
    tls: Tls | None = None,
    edit: Callable[[str], str] = str,
    *,
    http_addresses: Sequence[str] = (),
    address: str = "",
) -> Iterator[str]:
    """Yield the address of one of ``PROXIES`` or ``NEWEST_PROXIES`` in front of up to three
    ``servers``. The test is skipped if the program is missing.

    Args:
        tls: the files of an HTTP/2 proxy, which then uses TLS on both sides.
        edit: changes the configuration.
        http_addresses: of the ``servers``, for checks of readiness. Empty: only TCP is checked.
        address: where it listens, if the caller has reserved a port.
    """
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="proxy-")))
        address = address or text_of(stack.enter_context(reserve_port()).getsockname())
        place = parse_address("address", address)
        text = _with_addresses(_documented(kind.removesuffix(" (newest)")), address, servers)
        text = _with_checks(text, http_addresses, has_tls=tls is not None)
        text = _without_tls(text) if tls is None else _with_files(text, tls, folder)
        program = program_of(kind)
        prepare = {"nginx": _nginx, "haproxy": _haproxy, "traefik": _traefik}[program.name]
        process = stack.enter_context(subprocess.Popen(prepare(program, edit(text), folder)))
        stack.callback(process.kill)

        def listens() -> bool:
            assert process.poll() is None, f"{kind} has exited"
            with socket.socket() as probe:
                return probe.connect_ex(place) == 0

        wait_for(f"{kind} listens", listens)
        yield address


def program_of(kind: str) -> Path:
    """Return the program of a proxy, or skip the test."""
    name = kind.split(",")[0].lower()
    folders = [str(_CACHE / name / "bin")]
    if kind not in NEWEST_PROXIES:
        folders = [*os.get_exec_path(), "/usr/sbin", *folders]
    path = shutil.which(name, path=os.pathsep.join(folders))
    return Path(path or pytest.skip(f"the program for {kind} is not installed"))


@contextmanager
def unreachable(servers: Sequence[str], *, is_silent: bool = False) -> Iterator[None]:
    """In the block, new connections of this process's clients to ``servers`` are refused, or
    get no response."""
    with reserve_port() as port, patch.dict(channels.routes):
        if is_silent:
            port.listen()
        channels.routes.update(dict.fromkeys(servers, text_of(port.getsockname())))
        yield


def default_limits(text: str) -> str:
    """An ``edit`` that raises no limit. Idle streams end after a second, not after a minute."""
    text = re.sub(_RAISED_LIMITS, "", text).replace(" 1d", " 1s")
    return text.replace("readTimeout: 0", "readTimeout: 2s")


def _can_retry(error):
    """The rule of docs/reference/grpc.md."""
    code, reason = error.code().name, (error.trailing_metadata() or {}).get("quorumlog-reason")
    if code == "CANCELLED":  # a proxy's reset can replace the status, and leave its reason
        return True
    if code == "INTERNAL":
        return reason is None
    if code == "UNIMPLEMENTED":
        return reason is None and "404" in error.details()
    return code in ("UNAVAILABLE", "UNKNOWN", "DEADLINE_EXCEEDED") or reason == "OVERLOADED"


async def retried(call):
    while True:
        try:
            return await call()
        except grpc.aio.AioRpcError as error:
            if not _can_retry(error):
                raise
        await asyncio.sleep(0.1)


def _documented(kind: str) -> str:
    section = _PAGE.read_text().partition(f"### {kind}\n")[2]
    return section.split("```")[1].partition("\n")[2]


def _with_addresses(text: str, address: str, servers: Sequence[str]) -> str:
    for number, server in enumerate(servers, 1):
        text = text.replace(f"10.0.0.{number}:7400", server)
    return re.sub(r".*[ /]10\.0\.0\..*\n", "", text.replace("10.0.0.9:7400", address))


def _with_checks(text: str, http_addresses: Sequence[str], *, has_tls: bool) -> str:
    if not http_addresses:
        return re.sub(r".*httpchk.*\n| port 7480", "", text)
    ports = (each.rpartition(":")[2] for each in http_addresses)
    tls = " check-ssl ca-file /etc/proxy/ca.pem" if has_tls else ""
    return re.sub("port 7480", lambda _: f"port {next(ports)}{tls}", text)


def _without_tls(text: str) -> str:
    text = re.sub(r" *(tls|serverName|rootCAs):.*\n", "", text).replace("https:", "h2c:")
    text = re.sub(r".*ssl_.*\n", "", text).replace("grpcs:", "grpc:").replace(" ssl;", ";")
    return re.sub(r" ssl .*", " proto h2", text)


def _with_files(text: str, tls: Tls, folder: Path) -> str:
    ca, cert, key = (Path(path).read_text() for path in (tls.ca, tls.cert, tls.key))
    for name, pem in {"ca": ca, "cert": cert, "key": key, "cert-and-key": cert + key}.items():
        (folder / f"{name}.pem").write_text(pem)
    return text.replace("/etc/proxy", str(folder))


def _nginx(program: Path, text: str, folder: Path) -> list[str]:
    """Return the command for one process that writes only to ``folder``."""
    if program.is_relative_to(_CACHE):
        text = text.replace("/usr/lib/nginx", str(_CACHE / "nginx/lib/nginx"))
    for module in re.findall(r"load_module (.*);", text):
        if not Path(module).exists():
            pytest.skip(f"{module} is not installed")
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    paths = "".join(f"{kind}_temp_path {folder}/{kind};" for kind in kinds)
    # The default group of some builds does not exist on Debian.
    user = f"user {folder.owner()} {folder.group()};"
    own = f"daemon off; master_process off; pid {folder}/pid; {user}"
    (folder / "config").write_text(text.replace("http {", "http {" + paths) + own)
    return [str(program), "-e", "stderr", "-c", str(folder / "config")]


def _haproxy(program: Path, text: str, folder: Path) -> list[str]:
    (folder / "config").write_text(text)
    # Without -n, it allocates memory for as many connections as it may open files.
    return [str(program), "-db", "-n", "400", "-f", str(folder / "config")]


def _traefik(program: Path, text: str, folder: Path) -> list[str]:
    static, routes = text.replace("/etc/proxy", str(folder)).split("---\n")
    offline = "global: {checkNewVersion: false, sendAnonymousUsage: false}\n"
    (folder / "traefik.yml").write_text(static + offline)
    (folder / "routes.yml").write_text(routes)
    return [str(program), f"--configFile={folder}/traefik.yml"]
