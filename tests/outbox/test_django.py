"""The outbox and ``quorumlog work`` in a Django project."""

import json
import os
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from quorumlog import Client
from quorumlog.testing.ports import HOST
from support import command_line
from support.database_servers import postgresql, server_directory
from support.waiting import until
from upgrade import release

BACKEND = "SELECT pg_backend_pid()"
PYTEST_DJANGO = Path(__file__).parents[2] / ".cache/pytest-django"
"""Where ``.ci/install`` installs it."""


@pytest.fixture
def configure(tmp_path, monkeypatch):
    def configure(server=None, **settings):
        default = {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{tmp_path}/default.db"}
        other = default | {"NAME": f"{tmp_path}/shop.db"}
        if server is not None:
            engine = f"django.db.backends.{'postgresql' if server.is_postgresql else 'mysql'}"
            default = {"ENGINE": engine, "NAME": server.database, "USER": server.user}
            default |= {"HOST": HOST, "PORT": server.port}
        monkeypatch.setenv("DATABASES", json.dumps({"default": default | settings, "other": other}))

    monkeypatch.chdir(Path(__file__).with_name("django_site"))
    return configure


@pytest.fixture(scope="module")
def server():
    with server_directory() as directory, postgresql(directory) as server:
        yield server


def django(*arguments):
    """Run a command of Django, which must succeed. Returns what it prints to stderr."""
    command = [sys.executable, "-m", "django", *arguments, "--settings=settings"]
    result = subprocess.run(command, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stderr


def run_cases():
    assert "Ran 6 tests" in django("test", "cases", "--noinput")


def run_cases_without_migrations():
    assert "Ran 5 tests" in django("test", "cases.InOneTransaction", "cases.WithCommits")


@pytest.mark.long
def test_the_outbox_works_in_the_test_databases_of_django(configure, sql_server):
    configure(sql_server)
    run_cases()


@pytest.mark.long
def test_a_test_database_needs_no_migrations(configure, sql_server):
    configure(sql_server, TEST={"MIGRATE": False})
    run_cases_without_migrations()


@pytest.mark.slow
def test_the_migrations_of_the_app_can_be_turned_off(configure, monkeypatch):
    configure()
    monkeypatch.setenv("MIGRATION_MODULES", json.dumps({"quorumlog": None}))
    run_cases_without_migrations()


@pytest.mark.slow
def test_a_project_can_generate_its_own_migrations(configure, monkeypatch, tmp_path):
    configure()
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setenv("MIGRATION_MODULES", json.dumps({"quorumlog": "own_migrations"}))
    (tmp_path / "own_migrations").mkdir()
    (tmp_path / "own_migrations/__init__.py").touch()
    django("makemigrations", "quorumlog")
    assert (tmp_path / "own_migrations/0001_initial.py").exists()
    run_cases_without_migrations()


@pytest.mark.slow
def test_pytest_django_needs_no_migrations(configure, sql_server, monkeypatch):
    if not PYTEST_DJANGO.exists():
        pytest.skip("needs pytest-django")
    configure(sql_server)
    monkeypatch.setenv("PYTHONPATH", f"{PYTEST_DJANGO}{os.pathsep}.", prepend=os.pathsep)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    command = [sys.executable, "-m", "pytest", "cases.py", "-k", "not WithMigrations"]
    command += ["-p", "pytest_django.plugin", "--ds=settings", "--no-migrations"]
    # Without the configuration of these tests.
    command += ["-c", os.devnull, "--rootdir=.", "--noconftest", "-p", "no:cacheprovider"]
    result = subprocess.run(command, capture_output=True, text=True)
    assert (result.returncode, "5 passed" in result.stdout) == (0, True), result.stdout


@pytest.mark.slow
def test_a_database_of_release_0_3_needs_no_migration(configure, sql_server, monkeypatch):
    configure(sql_server)
    with monkeypatch.context() as earlier:
        earlier.setenv("PYTHONPATH", str(release.source_of(release.RELEASE_0_3)))
        django("migrate")
    django("migrate", "--check")
    django("makemigrations", "--check", "--dry-run")
    program = """if True:
        from django.db import connection, transaction
        from quorumlog.outbox import Outbox
        from quorumlog.django.models import OutboxRow
        with transaction.atomic():
            Outbox().add(connection, "t", b"v")
        assert OutboxRow.objects.get().topic == "t"
    """
    django("shell", "--command", program)
    django("migrate", "quorumlog", "zero")


@pytest.mark.slow
def test_the_relay_needs_no_connection_of_the_pool(configure, server):
    configure(server, OPTIONS={"pool": {"min_size": 1, "max_size": 1}})
    run_cases()


@pytest.mark.long
def test_the_command_relays_a_database_of_the_settings(configure, shop, address, monkeypatch):
    configure()
    monkeypatch.setenv("OUTBOX_DATABASE_URL", "ignored")
    shop.add(b"1")
    flags = "--django=settings", "--django-database=other", "--once"
    assert command_line.succeed([address], "outbox", "relay", *flags) == "Appended 1 record.\n"


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("outbox relay", "give --database or --django"),
        ("outbox relay --django=settings --database=sqlite://", "exclude each other"),
        ("outbox relay --django=settings --django-database=x", "one of ['default', 'other']"),
        ("work handlers:plain --topic=t --group=g", "add --django SETTINGS"),
        ("work handlers:plain --topic=t --group=g --django=settings.py", "must be a module"),
        ("work handlers:plain --topic=t --group=g --django=absent", "no module 'absent'"),
    ],
)
@pytest.mark.slow
def test_mistakes_are_explained(configure, address, command, message):
    configure()
    result = command_line.run([address], *command.split())
    assert (result.returncode, message in result.stderr) == (2, True), result.stderr


@contextmanager
def worker(address, topic, handler):
    """Yield a function that sends queries as jobs, and returns the next result."""
    flags = f"--topic={topic}", f"--group={topic}", "--max-attempts=1", "--django=settings"
    with (
        Client(address) as client,
        client.producer(topic) as producer,
        command_line.start([address], "work", *f"handlers:{handler}".split(), *flags) as process,
    ):

        def ask(*queries):
            for query in queries:
                producer.send(query.encode())
            return process.stdout.readline().strip()

        try:
            yield ask
        finally:
            process.terminate()
            print(process.stderr.read())
    assert process.returncode == 0


def sessions(server):
    others = "backend_type = 'client backend' AND pid <> pg_backend_pid()"
    return server.execute(f"SELECT pid FROM pg_stat_activity WHERE {others}")


@pytest.mark.slow
@pytest.mark.parametrize("handler", ["plain", "in_task", "in_own_loop", "made_sync"])
async def test_no_connection_outlasts_its_job(configure, server, shop, address, handler):
    configure(server)
    with worker(address, shop.topic, handler) as ask:
        assert ask("SELECT pg_terminate_backend(pg_backend_pid())") == "failed"
        assert int(ask(BACKEND)) != int(ask(BACKEND))
        await until(lambda: not sessions(server))


@pytest.mark.slow
@pytest.mark.parametrize("checks", [True, False])
def test_a_persistent_connection_is_replaced_after_its_end(
    configure, server, shop, address, checks
):
    configure(server, CONN_MAX_AGE=None, CONN_HEALTH_CHECKS=checks)
    with worker(address, shop.topic, "plain") as ask:
        first = int(ask(BACKEND))
        assert int(ask(BACKEND)) == first
        server.execute(f"SELECT pg_terminate_backend({first}, 60000)")
        assert checks or ask(BACKEND) == "failed"
        assert int(ask(BACKEND)) != first


@pytest.mark.slow
def test_a_query_that_hangs_holds_up_neither_other_tasks_nor_the_end(
    configure, server, shop, address
):
    configure(server)
    with server.connect() as holder:
        holder.execute("SELECT pg_advisory_lock(1)")
        with worker(address, shop.topic, "in_task --concurrency=2 --grace=0") as ask:
            assert ask("SELECT pg_advisory_lock(1)", "SELECT 7") == "7"
