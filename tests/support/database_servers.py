"""Database servers of a test: PostgreSQL, PgBouncer in front of it, MariaDB and MySQL.

A test is skipped if its server or driver is not installed.
"""

import os
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, Literal

import pytest

from quorumlog.testing.ports import HOST, reserve_port

POSTGRESQL_USER: Final = "test"
POSTGRESQL_READY: Final = "ready to accept connections"

# Not `user=` of subprocess: that forks, which fails while gRPC has connections in this process.
_AS_USER: Final = ["setpriv", "--reuid=nobody"] if os.getuid() == 0 else []
"""Database servers do not run as root."""
_START_TIMEOUT_S: Final = 60.0
_POLL_S: Final = 0.05
_OWN_MYSQL: Final = Path(__file__).parents[2] / ".cache/mysql/bin"
"""Where ``.ci/install`` installs MySQL, whose programs have the same names as those of MariaDB."""
_SMALL_INNODB: Final = ("--innodb-buffer-pool-size=32M", "--innodb-doublewrite=OFF")


@dataclass
class DatabaseServer:
    """A server on a port of loopback. Its user has all privileges and no password.

    Calling it is the same as calling :meth:`connect`.
    """

    name: Literal["postgresql", "pgbouncer", "mariadb", "mysql"]
    port: int
    _directory: Path
    _command: list[str]
    _when_ready: str
    _stop_signal: int
    _running: ExitStack | None = field(default=None, init=False)

    @property
    def is_postgresql(self) -> bool:
        return self.name in ("postgresql", "pgbouncer")

    @property
    def user(self) -> str:
        return POSTGRESQL_USER if self.is_postgresql else "root"

    @property
    def database(self) -> str:
        return "postgres" if self.is_postgresql else "test"

    def url(self, driver: str | None = None, *, port: int | None = None) -> str:
        """The URL for SQLAlchemy. ``driver`` is psycopg or pymysql by default. ``port`` is for a
        proxy in front of the server."""
        dialect = "postgresql" if self.is_postgresql else self.name
        driver = driver or ("psycopg" if self.is_postgresql else "pymysql")
        return f"{dialect}+{driver}://{self.user}@{HOST}:{port or self.port}/{self.database}"

    def connect(self, **options: Any) -> Any:
        """A new connection of psycopg or pymysql. ``options`` are arguments of their
        ``connect``."""
        options = {"host": HOST, "port": self.port, "user": self.user, **options}
        if not self.is_postgresql:
            return pytest.importorskip("pymysql").connect(**{"database": self.database, **options})
        if self.name == "pgbouncer":
            # Before release 1.21, it cannot follow prepared statements to another connection.
            options.setdefault("prepare_threshold", None)
        return pytest.importorskip("psycopg").connect(**{"dbname": self.database, **options})

    __call__ = connect

    def execute(self, *statements: str) -> list[tuple[Any, ...]]:
        """Commit ``statements`` on a new connection, and return the rows of the last one."""
        with self.connect() as connection, connection.cursor() as cursor:
            for statement in statements:
                cursor.execute(statement)
            rows = list(cursor.fetchall()) if cursor.description else []
            connection.commit()
        return rows

    def start(self) -> None:
        """Return when the server accepts connections, with the same port and data as before."""
        if self._running is None:
            stack = ExitStack()
            stack.enter_context(
                running(self._command, self._directory, self._when_ready, self._stop_signal)
            )
            self._running = stack

    def stop(self) -> None:
        """End the server and all its connections. Committed transactions remain."""
        stack, self._running = self._running, None
        if stack is not None:
            stack.close()


@contextmanager
def server_directory() -> Iterator[Path]:
    """Not ``tmp_path``: the path of a socket has at most 107 bytes, and a server may run as another
    user."""
    with tempfile.TemporaryDirectory(prefix="quorumlog-") as name:
        Path(name).chmod(0o777)
        yield Path(name)


@contextmanager
def postgresql(directory: Path) -> Iterator[DatabaseServer]:
    """A new server with its files in ``directory``, which is a :func:`server_directory`."""
    pytest.importorskip("psycopg")
    programs = find_postgresql() or pytest.skip("needs PostgreSQL")
    with _port() as port:
        settings = "fsync=off", f"listen_addresses={HOST}", f"port={port}"
        command = install_postgresql(programs, directory, *settings)
        # After SIGTERM, it would wait until all clients have closed their connections.
        yield from _started(
            DatabaseServer("postgresql", port, directory, command, POSTGRESQL_READY, signal.SIGINT)
        )


@contextmanager
def pgbouncer(directory: Path, upstream: DatabaseServer | None = None) -> Iterator[DatabaseServer]:
    """A pool with ``pool_mode = transaction`` in front of ``upstream``, or of a new PostgreSQL.
    ``stop`` and ``start`` only concern the pool."""
    program = _find("pgbouncer") or pytest.skip("needs PgBouncer")
    with ExitStack() as stack:
        upstream = upstream or stack.enter_context(postgresql(directory))
        port = stack.enter_context(_port())
        own = directory / "pgbouncer"
        own.mkdir()
        (own / "settings.ini").write_text(
            f"[databases]\n* = host={HOST} port={upstream.port} user={upstream.user}\n"
            f"[pgbouncer]\nlisten_addr = {HOST}\nlisten_port = {port}\nunix_socket_dir =\n"
            "auth_type = any\npool_mode = transaction\nserver_login_retry = 1\n"
            # Consecutive transactions of a client then get different connections to the server.
            "server_round_robin = 1\n",
            "utf-8",
        )
        command = [program, str(own / "settings.ini")]
        yield from _started(
            DatabaseServer("pgbouncer", port, own, command, "process up", signal.SIGKILL)
        )


@contextmanager
def mariadb(directory: Path) -> Iterator[DatabaseServer]:
    """A new server, as :func:`postgresql`."""
    pytest.importorskip("pymysql")
    program = _find("mariadbd") or pytest.skip("needs MariaDB")
    installer = _find("mariadb-install-db") or pytest.skip("needs MariaDB")
    options = ["--no-defaults", f"--datadir={directory / 'data'}", *_SMALL_INNODB]
    options += ["--innodb-log-file-size=8M", "--character-set-server=utf8mb4"]
    # A server that starts deletes the temporary tables of all others in that directory.
    directory.mkdir(parents=True, exist_ok=True)
    options += [f"--tmpdir={directory}"]
    install([installer, *options, "--auth-root-authentication-method=normal"])
    yield from _started_mysql("mariadb", directory, [program, *options])


@contextmanager
def mysql(directory: Path) -> Iterator[DatabaseServer]:
    """A new server of Oracle's MySQL, as :func:`postgresql`. It needs several seconds to start."""
    pytest.importorskip("pymysql")
    program = _find_mysql() or pytest.skip("needs MySQL")
    options = ["--no-defaults", f"--basedir={program.parents[1]}", *_SMALL_INNODB]
    options += [f"--datadir={directory / 'data'}", "--innodb-redo-log-capacity=8M"]
    options += ["--innodb-flush-method=nosync", "--skip-log-bin"]
    install([str(program), *options, "--initialize-insecure"])
    yield from _started_mysql("mysql", directory, [str(program), *options, "--mysqlx=OFF"])


def _started_mysql(
    name: Literal["mariadb", "mysql"], directory: Path, command: list[str]
) -> Iterator[DatabaseServer]:
    first_statements = directory / "first.sql"
    first_statements.write_text("CREATE DATABASE IF NOT EXISTS test;\n", "utf-8")
    with _port() as port:
        command += [f"--socket={directory / 'socket'}", f"--init-file={first_statements}"]
        command += [f"--bind-address={HOST}", f"--port={port}"]
        # After SIGTERM, MySQL needs seconds to end. With this setting, a commit survives SIGKILL.
        command += ["--innodb-flush-log-at-trx-commit=2"]
        yield from _started(
            DatabaseServer(name, port, directory, command, "ready for connections", signal.SIGKILL)
        )


def _started(server: DatabaseServer) -> Iterator[DatabaseServer]:
    server.start()
    try:
        yield server
    finally:
        server.stop()


@contextmanager
def _port() -> Iterator[int]:
    """A port that stays reserved while its server is stopped."""
    with reserve_port() as reserved:
        yield reserved.getsockname()[1]


def _find(program: str) -> str | None:
    """Debian installs servers in /usr/sbin, which only root has in its PATH."""
    return shutil.which(program) or shutil.which(program, path="/usr/sbin")


def _find_mysql() -> Path | None:
    for folder in (str(_OWN_MYSQL), *os.get_exec_path(), "/usr/sbin"):
        program = shutil.which("mysqld", path=folder)
        if program and b"MariaDB" not in subprocess.check_output([program, "--version"]):
            return Path(program).resolve()
    return None


def find_postgresql() -> Path | None:
    """The directory with the programs of PostgreSQL, or None if it is not installed."""
    found = sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"))
    initdb = shutil.which("initdb") or (found and found[-1])
    return Path(initdb).parent if initdb else None


def install_postgresql(programs: Path, directory: Path, *settings: str) -> list[str]:
    """Create the files of a server, and return the command that runs it. Every user must be able to
    write in ``directory``. ``settings`` have the form ``name=value``."""
    data = str(directory / "data")
    access = ["-U", POSTGRESQL_USER, "-A", "trust"]
    install([str(programs / "initdb"), data, *access, "--encoding=UTF8", "--no-sync"])
    options = [f"--{setting}" for setting in ("listen_addresses=", *settings)]
    return [str(programs / "postgres"), "-D", data, "-k", str(directory), *options]


def install(command: list[str]) -> None:
    """Run the program that creates the files of a server."""
    done = subprocess.run([*_AS_USER, *command], check=False, capture_output=True, text=True)
    if done.returncode:
        raise RuntimeError(f"{command[0]} ended with {done.returncode}: {done.stderr.strip()}")


@contextmanager
def running(
    command: list[str], directory: Path, when_ready: str, stop: int = signal.SIGTERM
) -> Iterator[None]:
    """Run a server. ``when_ready`` is what it logs when it accepts connections, and the signal
    ``stop`` ends it."""
    log = directory / "output"
    deadline_s = time.monotonic() + _START_TIMEOUT_S
    with (
        log.open("w") as output,
        subprocess.Popen([*_AS_USER, *command], stdout=output, stderr=output) as process,
    ):
        try:
            while when_ready not in (logged := log.read_text("utf-8")):
                if process.poll() is not None or time.monotonic() > deadline_s:
                    raise RuntimeError(f"{command[0]} does not serve: {logged.strip()}")
                time.sleep(_POLL_S)
            yield
        finally:
            process.send_signal(stop)
