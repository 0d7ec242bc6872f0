"""The client on Windows: without the names that Windows lacks, and with its Python in Wine."""

import json
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from quorumlog.testing import Cluster
from support.certificates import Issuer, settings_of
from support.command_line import environment_for
from support.systems import missing_on

_ROOT = Path(__file__).parents[2]
_PYTHON = _ROOT / ".cache" / "windows" / "python.exe"

_IMPORTS = """
import importlib, json, sys

# These have builds of their own for Windows.
import asyncio, click, grpc.aio, multiprocessing, pytest, shutil, sqlite3, ssl, structlog
import subprocess, tempfile, uuid, zoneinfo

for module, names in json.loads(sys.argv[1]).items():
    for name in names:
        vars(importlib.import_module(module)).pop(name, None)
sys.modules.update(fcntl=None, resource=None, termios=None, uvloop=None, msvcrt=sys)
sys.platform = "win32"

import quorumlog, quorumlog.cli.main, quorumlog.eventstore, quorumlog.projections
import quorumlog.testing.plugin

for name in quorumlog.__all__:
    getattr(quorumlog, name)
try:
    quorumlog.open(sys.argv[2])
except quorumlog.ConfigError as error:
    print(error)
"""

_PROGRAM = """
import asyncio, os, sys
from quorumlog import AsyncClient, Client, Tls
from quorumlog.eventstore import NewEvent
from quorumlog.projections import Projection, ProjectionRunner

assert sys.platform == "win32"
server = os.environ["QUORUMLOG_SERVER"]
tls = Tls(ca=os.path.abspath("ca.pem"), cert="client.pem", key=os.path.join(".", "client.key"))

async def main():
    async with AsyncClient(server, tls=tls) as client:
        await client.create_topic("t")
        async with client.producer("t") as producer:
            await producer.send(b"first")
        async with client.lock("name") as held:
            await client.table("config").put("key", b"value", fencing_token=held.token)

asyncio.run(main())
with Client(server, tls=tls) as client:
    with client.queue("t", group="workers") as queue:
        job = queue.get()
        job.accept()
    store, projection, events = client.event_store("events"), Projection("p"), []
    store.append("order-1", NewEvent({"amount": 1}, "paid"))
    projection.on("paid")(lambda event, db: events.append(event.data))
    ProjectionRunner(projection, store, "views.db").catch_up()
    print(job.value, client.table("config").get("key").value, events)
"""

Wine = Callable[..., "subprocess.CompletedProcess[str]"]


@pytest.mark.long
def test_the_client_is_imported_without_the_names_that_windows_lacks(tmp_path: Path) -> None:
    arguments = json.dumps(missing_on("win32")), tmp_path / "log"
    done = subprocess.run([sys.executable, "-c", _IMPORTS, *arguments], capture_output=True)
    assert b"needs Linux or macOS: on Windows, run it in WSL" in done.stdout, done.stderr.decode()


@pytest.fixture
def wine(tmp_path: Path) -> Iterator[Wine]:
    """Runs Python for Windows in a folder with the certificates of a running node."""
    if shutil.which("wine") is None or not _PYTHON.exists():
        pytest.skip("needs Wine, and the Python that tools/windows.sh installs")
    issuer = Issuer(tmp_path)
    with Cluster(1, **settings_of(issuer.node)) as cluster:
        environment = environment_for(cluster.servers) | {
            "WINEPREFIX": str(_PYTHON.parents[1] / "wine"),
            "WINEDEBUG": "-all",
            "WINEDLLOVERRIDES": "mscoree,mshtml=",  # Wine would download them
            "WINEPATH": f"Z:{_PYTHON.parent}/Library/bin",
            "PYTHONPATH": f"Z:{_ROOT}/src",
            "QUORUMLOG_TLS_CA": "ca.pem",
            "QUORUMLOG_TLS_CERT": "client.pem",
            "QUORUMLOG_TLS_KEY": "client.key",
        }
        # The first program in a new prefix prints Wine's own messages about its creation.
        subprocess.run(["wine", "wineboot", "--init"], env=environment, check=True)
        yield lambda *arguments, stdin="": subprocess.run(
            ["wine", _PYTHON, *arguments],
            cwd=tmp_path,
            env=environment,
            input=stdin,
            capture_output=True,
            text=True,
        )


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_programs_and_commands_for_windows_use_a_node(wine: Wine) -> None:
    def succeed(*arguments: str, stdin: str = "") -> str:
        done = wine(*arguments, stdin=stdin)
        assert (done.returncode, done.stderr) == (0, ""), done.stderr
        return done.stdout

    assert succeed("-c", _PROGRAM) == "b'first' b'value' [{'amount': 1}]\n"
    succeed("-m", "quorumlog", "produce", "t", stdin="second\n")
    consume = "consume", "t", "--group", "readers", "--count", "2"
    assert succeed("-m", "quorumlog", *consume) == "first\nsecond\n"
    for command in (["serve"], ["dev"], ["lock", "name", "--", "cmd"], ["backup", "a", "b"]):
        refused = wine("-m", "quorumlog", *command)
        assert refused.returncode == 2
        assert "run it in WSL" in refused.stderr
