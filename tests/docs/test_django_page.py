"""The view of the Django guide behind a real server, which checks the tokens against CSRF."""

import re
import sqlite3
import subprocess
import sys
from contextlib import closing

import httpx2
import pytest

from docs.examples import ROOT, examples
from quorumlog.testing.ports import HOST, reserve_port


@pytest.fixture
def browser(tmp_path):
    """A client that keeps cookies, for a server with the project of the guide."""
    subprocess.run([sys.executable, "-m", "django", "startproject", "shop", tmp_path], check=True)
    for example in examples(ROOT / "docs" / "guides" / "django.md"):
        if example.file:
            with (tmp_path / example.file).open("a", encoding="utf-8") as file:
                file.write(example.content)
    subprocess.run([sys.executable, "manage.py", "migrate"], cwd=tmp_path, check=True)
    with reserve_port() as listener:
        listener.listen()
        url = f"http://{HOST}:{listener.getsockname()[1]}"
        command = [sys.executable, "-m", "uvicorn", "shop.asgi:application"]
        command += [f"--fd={listener.fileno()}"]
        with subprocess.Popen(command, cwd=tmp_path, pass_fds=[listener.fileno()]) as server:
            try:
                with httpx2.Client(base_url=url, timeout=60, trust_env=False) as client:
                    yield client
            finally:
                server.terminate()


@pytest.mark.slow
def test_the_form_signs_a_user_up_and_a_post_without_its_token_does_not(browser, tmp_path):
    page = browser.get("/users").text
    token = re.search(r'name="csrfmiddlewaretoken" value="(\w+)"', page)[1]
    assert browser.post("/users", data={"username": "eve"}).status_code == 403

    form = {"username": "ada", "csrfmiddlewaretoken": token}
    created = browser.post("/users", data=form)
    assert (created.status_code, created.json()) == (201, {"id": 1})
    repeated = browser.post("/users", data=form)
    assert (repeated.status_code, "already exists" in repeated.text) == (400, True)
    by_script = browser.post("/users", data={"username": "bob"}, headers={"X-CSRFToken": token})
    assert by_script.status_code == 201

    with closing(sqlite3.connect(tmp_path / "db.sqlite3")) as database:
        rows = database.execute("SELECT record_key FROM quorumlog_outbox ORDER BY id").fetchall()
    assert rows == [(b"1",), (b"2",)]
