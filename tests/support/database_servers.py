"""Database servers of a test: PostgreSQL and MariaDB, if they are installed."""

import shutil
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from bench.database_servers import (
    POSTGRESQL_USER,
    find_postgresql,
    install,
    running,
    running_postgresql,
)

Connect = Callable[[], Any]


@contextmanager
def server_directory() -> Iterator[Path]:
    """Not ``tmp_path``: the path of a socket has at most 107 bytes, and a server may run as another
    user."""
    with tempfile.TemporaryDirectory(prefix="quorumlog-") as name:
        Path(name).chmod(0o777)
        yield Path(name)


@contextmanager
def postgresql(directory: Path) -> Iterator[Connect]:
    """A server that only listens on a socket in ``directory``."""
    psycopg = pytest.importorskip("psycopg")
    programs = find_postgresql()
    if programs is None:
        pytest.skip("PostgreSQL is not installed")
    with running_postgresql(programs, directory, "fsync=off"):
        address = f"host={directory} user={POSTGRESQL_USER} dbname=postgres"
        yield lambda: psycopg.connect(address)


@contextmanager
def mariadb(directory: Path) -> Iterator[Connect]:
    """As :func:`postgresql`."""
    pymysql = pytest.importorskip("pymysql")
    server, installer = shutil.which("mariadbd"), shutil.which("mariadb-install-db")
    if server is None or installer is None:
        pytest.skip("MariaDB is not installed")
    data, socket = directory / "data", directory / "socket"
    options = ["--no-defaults", f"--datadir={data}"]
    install([installer, *options, "--auth-root-authentication-method=normal"])
    options += [f"--socket={socket}", "--skip-networking"]
    with running([server, *options], directory, "ready for connections"):
        yield lambda: pymysql.connect(unix_socket=str(socket), user="root", database="test")
