"""Two people work with the shop: each has opened the page, and clicks its buttons."""

import re
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from html import unescape
from pathlib import Path
from urllib.error import HTTPError
from urllib.parse import urlencode
from urllib.request import urlopen

import pytest

import quorumlog
from examples.shop.orders import types
from examples.shop.read_model import delete_read_model, table
from examples.shop.web import serving
from quorumlog import Client


class Browser:
    """Shows one page until the next click."""

    def __init__(self, url: str) -> None:
        self._url = url
        self.open()

    def open(self) -> None:
        self._load("")

    def place(self, customer: str, product: str) -> None:
        self._click("place", customer=customer, product=product)

    def click(self, command: str) -> None:
        """Click the first button for the command."""
        self._click(command)

    @property
    def rows(self) -> list[list[str]]:
        """The customer, product and state of each order."""
        rows = re.findall(r"<tr><td>.*?<td>(.*?)<td>(.*?)<td>(.*?)<td>", self.page)
        return [[unescape(text) for text in row] for row in rows]

    def _click(self, command: str, **typed: str) -> None:
        form = re.search(rf'action="/{command}">(.*?)</form>', self.page, re.DOTALL)
        assert form, f"the page has no button for {command}"
        hidden = re.findall(r'name="(\w+)" value="(.*?)"', form[1])
        self._load(command, urlencode({**dict(hidden), **typed}).encode())

    def _load(self, path: str, form: bytes | None = None) -> None:
        try:
            with urlopen(self._url + path, form) as response:
                self.status, self.page = response.status, response.read().decode()
        except HTTPError as error:
            with error:
                self.status, self.page = error.code, error.read().decode()


@pytest.fixture
def url(tmp_path: Path) -> Iterator[str]:
    with (
        quorumlog.connect("memory:") as client,
        serving(client.event_store("shop", types=types), tmp_path / "orders.db") as url,
    ):
        yield url


def test_an_order_is_placed_paid_and_shipped(url: str) -> None:
    ada = Browser(url)
    ada.place("Ada", "pears")
    assert ada.rows == [["Ada", "pears", "placed"]]
    ada.click("pay")
    assert ada.rows == [["Ada", "pears", "paid"]]
    ada.click("ship")
    assert ada.rows == [["Ada", "pears", "shipped"]]


def test_the_newest_order_is_shown_first(url: str) -> None:
    ada = Browser(url)
    for product in ("pears", "apples", "plums"):
        ada.place("Ada", product)
    ada.click("pay")
    assert [row[1:] for row in ada.rows] == [
        ["plums", "paid"],
        ["apples", "placed"],
        ["pears", "placed"],
    ]


def test_the_second_of_two_changes_is_refused_and_the_page_shows_the_first(url: str) -> None:
    ada = Browser(url)
    ada.place("Ada", "pears")
    bob = Browser(url)
    ada.click("pay")
    bob.click("pay")
    assert bob.status == 409
    assert "Another user has changed this order" in bob.page
    assert bob.rows == [["Ada", "pears", "paid"]]
    bob.click("ship")
    assert bob.rows == [["Ada", "pears", "shipped"]]


def test_a_double_click_places_one_order(url: str) -> None:
    first, second = Browser(url), Browser(url)
    second.page = first.page
    first.place("Ada", "pears")
    second.place("Ada", "pears")
    assert second.status == 200
    assert second.rows == [["Ada", "pears", "placed"]]


def test_going_back_and_placing_another_order_is_refused(url: str) -> None:
    ada = Browser(url)
    form = ada.page
    ada.place("Ada", "pears")
    ada.page = form
    ada.place("Ada", "plums")
    assert ada.status == 409
    assert ada.rows == [["Ada", "pears", "placed"]]


def test_typed_texts_are_shown_as_text(url: str) -> None:
    ada = Browser(url)
    ada.place("<script>alert(1)</script>", '"><b>pears & $name')
    assert "<script>" not in ada.page
    assert "<b>" not in ada.page
    assert ada.rows == [["<script>alert(1)</script>", '"><b>pears & $name', "placed"]]


def test_a_wrong_read_model_is_rebuilt_from_the_events(tmp_path: Path) -> None:
    database = tmp_path / "orders.db"
    with quorumlog.connect("memory:") as client:
        store = client.event_store("shop", types=types)
        with serving(store, database) as url:
            ada = Browser(url)
            ada.place("Ada", "pears")
            ada.click("pay")
        with closing(sqlite3.connect(database)) as db, db:
            db.execute(f"UPDATE {table} SET state = 'lost'")
        with serving(store, database) as url:
            assert Browser(url).rows == [["Ada", "pears", "lost"]]
        delete_read_model(database)
        with serving(store, database) as url:
            assert Browser(url).rows == [["Ada", "pears", "paid"]]


def test_a_request_without_a_customer_is_refused(url: str) -> None:
    ada = Browser(url)
    ada.place("", "pears")
    assert ada.status == 400
    assert ada.rows == []


def test_the_shop_works_with_a_cluster(quorumlog_client: Client, tmp_path: Path) -> None:
    store = quorumlog_client.event_store("shop", types=types)
    with serving(store, tmp_path / "orders.db") as url:
        ada = Browser(url)
        ada.place("Ada", "pears")
        ada.click("pay")
    with serving(store, tmp_path / "another.db") as url:
        assert Browser(url).rows == [["Ada", "pears", "paid"]]
