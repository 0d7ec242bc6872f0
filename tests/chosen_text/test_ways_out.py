"""Each string that a client chooses, through each command and route that shows it.

A new string is a line in ``SOURCES``, and a new way out a line in ``COMMANDS`` or ``ROUTES``.
Client software names, member metadata and the metadata of commits have no way out except Kafka's
own protocol.
"""

import asyncio
import csv
import io
import json
import logging
import re
import sys
import threading
import urllib.request
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import timedelta
from types import SimpleNamespace

import pytest

import quorumlog
from chosen_text.texts import ARGUMENTS, LONG, NOT_UTF_8, TEXTS, check_terminal_text
from quorumlog._base.runtime.logger import get_logger
from quorumlog._shared.permissions.rules import Rule
from quorumlog.cli.main import run
from quorumlog.cli.output import print_table
from quorumlog.errors import InvalidArgument
from quorumlog.eventstore import NewEvent
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.node.main import configure_logging
from support import kafka_groups
from support.kafka_transactions import TRANSACTION_KEY, WireProducer
from support.kafka_wire import Wire, connected, frame_of
from support.scrapes import Scrape, node_in
from support.waiting import wait_for

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

NODE_NAME = "-a\x1b[2J\u202e\nforged line;touch marker"
RACK = "[bold]$(touch marker)"


async def kafka_group(world, text):
    """The text is the id of the group, and the client id and instance id of its member."""
    async with connected(world.node.kafka_address) as plain:
        wire = SimpleNamespace(call=lambda request: _call_as(plain, text, request))
        async with asyncio.timeout(60):
            while await kafka_groups.commit(wire, 0, 0, group=text) != Code.NONE:
                await kafka_groups.find(wire, text)
                await asyncio.sleep(0.05)
        if text != LONG:
            await kafka_groups.become_member(wire, text, text)


async def _call_as(wire: Wire, client_id, request):
    if hasattr(request, "session_timeout"):
        # The member sends no heartbeats, and must outlast the tests.
        request = replace(request, session_timeout=timedelta(minutes=30))
    wire.write(frame_of(request, client_id=client_id))
    return await wire.receive(request)


async def open_transaction(world, text):
    if text == LONG:
        raise InvalidArgument("too long for a transactional id")
    known = SimpleNamespace(metadata=SimpleNamespace(has_topic=lambda name: True))
    producer = WireProducer(known, 2, text)
    async with connected(world.node.kafka_address) as wire, asyncio.timeout(60):
        producer.call = lambda request, *where: wire.call(request)
        while await producer.init(900) != Code.NONE:
            await kafka_groups.find(wire, text, TRANSACTION_KEY)
            await asyncio.sleep(0.05)
        while await producer.send("open", TEXTS.index(text), b"open") != Code.NONE:
            await asyncio.sleep(0.05)


def record(world, text):
    world.producer.send(text.encode(), key=text.encode(), headers={text: text.encode()})


def dead_letter(world, text):
    world.queue.get().reject(text)


def held_lock(world, text):
    world.cleanup.enter_context(world.client.lock(text, value=text, ttl_s=600))


SOURCES = {
    "group": kafka_group,
    "transaction": open_transaction,
    "record": record,
    "dead letter": dead_letter,
    "lock": held_lock,
    "entry": lambda world, text: world.client.table("table").put(text, text.encode()),
    "stream": lambda world, text: world.events.append(text, NewEvent(text, text)),
    "tag": lambda world, text: world.tagged.append(None, NewEvent(0, "t", tags=[text])),
    "checkpoint": lambda world, text: world.client.commit_checkpoint("orders", text, {0: 0}),
    "rule": lambda world, text: world.client.permissions.add(Rule(text, "read", f"group:{text}")),
    "token": lambda world, text: world.client.permissions.create_token(
        f"t{TEXTS.index(text)}", principal=text
    ),
    "quota": lambda world, text: world.client.set_quota(f"principal:{text}", connections=9),
}
"""Each stores a text, or refuses it with InvalidArgument."""

COMMANDS = [
    ("group list", "group", "name"),
    ("group describe -- TEXT", "group", "name"),
    ("group describe -- TEXT", "instance", "instance"),
    ("group describe -- TEXT", "client", "client"),
    ("group reset --topic orders --to earliest --dry-run -- TEXT", None, ""),
    ("group drop-topic --topic open -- TEXT", None, ""),
    ("queue describe -- TEXT", None, ""),
    ("topic describe orders", "group", "name"),
    ("topic describe open", "transaction", "transactional_id"),
    ("transaction list", "transaction", "transactional_id"),
    ("topic describe -- TEXT", None, ""),
    ("consume orders --from earliest", "record", "key value headers"),
    ("dead-letters list work --topic orders", "dead letter", "value"),
    ("checkpoint list orders", "checkpoint", "name"),
    ("kv list table", "entry", "key value"),
    ("kv history -- table TEXT", "entry", "value"),
    ("kv get -- table TEXT", "entry", "key value"),
    ("stream list events", "stream", "stream"),
    ("stream read events", "stream", "stream type data"),
    ("stream read -- events TEXT", "stream", "stream type data"),
    ("stream read tagged", "tag", "tags"),
    ("lock -- TEXT", "lock", "value"),
    ("permissions list", "rule", "principal"),
    ("can-i read topic:orders --as TEXT", None, ""),
    ("token list", "token", "principal"),
    ("quota list", None, ""),
    ("cluster status", "node", "name"),
    ("cluster members", "node", "name"),
    ("cluster clients", None, ""),
    ("cluster can-stop -- NODE", None, ""),
    ("cluster balance", None, ""),
]
"""A command, the source whose texts its JSON must have whole, and the fields with them."""

ROUTES = [
    ("/v1/groups", "group", "name"),
    ("/v1/topics/open", "transaction", "transactional_id"),
    ("/v1/cluster", "node", "name"),
]

HAS_LINES = ("consume", "kv get")
"""These print values with their line breaks."""


@contextmanager
def running_node(directory):
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    node = node_in(directory, name=NODE_NAME, rack=RACK, kafka="127.0.0.1:0", http_api="on")
    try:
        asyncio.run_coroutine_threadsafe(node.__aenter__(), loop).result(60)
        asyncio.run_coroutine_threadsafe(node.wait_ready(60), loop).result()
        yield node
    finally:
        asyncio.run_coroutine_threadsafe(node.__aexit__(None, None, None), loop).result(60)
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()


async def accepted_by(source, world):
    async def is_accepted(text):
        with suppress(InvalidArgument):
            if asyncio.iscoroutinefunction(source):
                await source(world, text)
            else:
                source(world, text)
            return True

    accepted = await asyncio.gather(*map(is_accepted, TEXTS))
    return [text for text, is_in in zip(TEXTS, accepted, strict=True) if is_in]


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    with ExitStack() as cleanup:
        node = cleanup.enter_context(running_node(tmp_path_factory.mktemp("node")))
        client = cleanup.enter_context(quorumlog.connect(node.address))
        client.create_topic("orders")
        client.create_topic("open", partitions=len(TEXTS))
        world = SimpleNamespace(node=node, client=client, cleanup=cleanup)
        world.producer = cleanup.enter_context(client.producer("orders"))
        world.queue = cleanup.enter_context(client.queue("orders", group="work"))
        world.events = client.event_store("events")
        world.tagged = client.event_store("tagged")
        world.texts = {name: asyncio.run(accepted_by(it, world)) for name, it in SOURCES.items()}
        assert [name for name, texts in world.texts.items() if len(texts) < 5] == []
        world.texts["instance"] = [text for text in world.texts["group"] if text != LONG]
        world.texts["client"] = world.texts["instance"]
        world.texts["node"] = [NODE_NAME]
        world.producer.send(NOT_UTF_8, key=NOT_UTF_8, headers={"binary": NOT_UTF_8})
        world.queue.get().reject("binary")
        client.table("table").put("binary", NOT_UTF_8)
        yield world


class Screen(io.TextIOWrapper):
    def __init__(self, is_terminal):
        super().__init__(io.BytesIO(), encoding="utf-8", newline="")
        self.is_terminal = is_terminal

    def isatty(self):
        return self.is_terminal

    def text(self):
        self.flush()
        return self.buffer.getvalue().decode()


@dataclass
class Printed:
    out: str
    err: str


def printed(world, command, text="", *flags, is_terminal=False):
    """Run ``command`` with ``text`` for TEXT. The product's own colours are removed."""
    words = [{"TEXT": text, "NODE": NODE_NAME}.get(word, word) for word in command.split()]
    end = words.index("--") if "--" in words else len(words)
    words[end:end] = ["--server", world.node.address, *flags]
    out, err = Screen(is_terminal), Screen(is_terminal)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "stdout", out)
        patch.setattr(sys, "stderr", err)
        run(words)
    assert "a bug in quorumlog" not in err.text()
    return Printed(*(re.sub(r"\x1b\[[01]m|\r\x1b\[K", "", each.text()) for each in (out, err)))


def strings_in(document, field):
    """The strings in ``field``, wherever that is. Of an object, these are its keys."""
    if isinstance(document, list):
        return {text for each in document for text in strings_in(each, field)}
    if not isinstance(document, dict):
        return set()
    value = document.get(field)
    own = {value} if isinstance(value, str) else set(value) if isinstance(value, dict) else set()
    if field == "tags":
        own.update(value or ())
    return own | strings_in(list(document.values()), field)


def check_whole(documents, texts, fields):
    for field in fields.split():
        # The host of a Kafka client precedes its client id.
        found = {text.removeprefix("127.0.0.1:") for text in strings_in(documents, field)}
        assert [text[:50] for text in set(texts) - found] == [], field


@pytest.mark.parametrize(("command", "source", "fields"), COMMANDS)
def test_json_has_each_text_exactly_and_is_safe_on_a_terminal(world, command, source, fields):
    texts = world.texts[source] if source else TEXTS
    if "TEXT" in command:
        texts = [text for text in texts if text in ARGUMENTS]
    documents = []
    for text in texts if "TEXT" in command else [""]:
        result = printed(world, command, text, "--json", is_terminal=True)
        check_terminal_text(result.out + result.err)
        documents += map(json.loads, (result.out + result.err).splitlines())
    assert documents
    assert "USAGE" not in strings_in(documents, "error")
    check_whole(documents, texts, fields)


@pytest.mark.parametrize("is_terminal", [False, True])
@pytest.mark.parametrize("command", dict.fromkeys(command for command, _, _ in COMMANDS))
def test_a_command_prints_each_text_as_text(world, command, is_terminal):
    if command.startswith("consume") and not is_terminal:
        assert printed(world, command, "", "--count", str(len(TEXTS))).out == "\n".join(
            [*TEXTS, ""]
        )
        return
    for text in ARGUMENTS if "TEXT" in command else [""]:
        result = printed(world, command, text, is_terminal=is_terminal)
        assert result.out or result.err
        out = result.out.replace("\n", " ") if command.startswith(HAS_LINES) else result.out
        check_terminal_text(out + result.err)
        # That list also has a row for each command that other tests have run in the last 10 s.
        rows = result.out.count("\n") if command == "cluster clients" else 0
        assert len(result.out) < 4 * len(LONG) + 200 * rows


@pytest.mark.parametrize("flags", ["--output csv", "--output csv --no-escape", "--output json"])
def test_an_export_is_safe_on_a_terminal(world, flags):
    result = printed(world, f"consume orders --from earliest {flags}", is_terminal=True)
    assert "billing" in result.out
    check_terminal_text(result.out.replace("\n", " "))


def test_csv_has_each_text_in_one_cell_and_no_formula(world):
    def keys(flags):
        output = printed(world, f"consume orders --from earliest --output csv {flags}").out
        return [row["key"] for row in csv.DictReader(io.StringIO(output, newline=""))]

    assert set(ARGUMENTS) <= set(keys("--no-escape"))
    assert len(keys("")) == len(TEXTS) + 1
    assert not any(key.startswith(tuple("=+-@")) for key in keys(""))


def get(world, path):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://{world.node.http_address}{path}") as response:
        return response.read().decode()


@pytest.mark.parametrize(("path", "source", "fields"), ROUTES)
def test_a_route_has_each_text_exactly(world, path, source, fields):
    check_whole(json.loads(get(world, path)), world.texts[source], fields)


@pytest.mark.parametrize("label", ["group", "checkpoint"])
def test_a_label_has_each_text_exactly(world, label):
    def has_all():
        found = {each.labels.get(label) for each in Scrape(get(world, "/metrics")).samples}
        return set(world.texts[label]) <= found

    wait_for("all labels", lambda: has_all() or None)


@pytest.mark.parametrize("form", ["console", "json"])
def test_a_log_line_has_each_text_as_text(form, monkeypatch, capsys):
    handlers = []
    monkeypatch.setattr(logging, "basicConfig", lambda **given: handlers.extend(given["handlers"]))
    monkeypatch.setattr("quorumlog.server.node.main.set_level", lambda level: None)
    configure_logging("info", form)
    monkeypatch.setattr(logging.getLogger(), "handlers", handlers)
    for text in TEXTS:
        get_logger("quorumlog.test").error("failed", group=text, exc_info=InvalidArgument(text))
        logging.getLogger("library").error(text)
    output = capsys.readouterr().err
    assert output.count("billing") >= 3
    check_terminal_text(output)
    if form == "json":
        check_whole([*map(json.loads, output.splitlines())], TEXTS, "group")


@pytest.mark.parametrize("is_terminal", [False, True])
@pytest.mark.parametrize("long", [LONG, "a " * 16_000], ids=["one word", "many words"])
def test_a_long_cell_is_paid_for_once(long, is_terminal, monkeypatch):
    def size(rows):
        monkeypatch.setattr(sys, "stdout", Screen(is_terminal))
        print_table(["[/GROUP]", "KIND"], [[long, "group"], *[["short", "group"]] * rows])
        return len(sys.stdout.text())

    assert size(200) - size(0) < 200 * 200
