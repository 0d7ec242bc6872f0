"""tools/blocking.py. `make check` compares its result with the source."""

import pytest

from tools import blocking

CLIENT = "quorumlog.client.blocking.client"
ASYNC_CLIENT = "quorumlog.client.client"
STORE = "quorumlog.eventstore.store"
ASYNC_STORE = "quorumlog.eventstore.aio"


@pytest.fixture
def generate_with(monkeypatch):
    def generate(old, new, original=ASYNC_CLIENT, copy=CLIENT):
        read = blocking._source

        def source(module):
            return read(module).replace(old, new) if module == original else read(module)

        monkeypatch.setattr(blocking, "_source", source)
        return blocking.generated(copy)

    yield generate
    blocking._classes.cache_clear()
    blocking._origins.cache_clear()


@pytest.mark.long
def test_a_new_method_is_forwarded_with_its_docstring_and_imports(generate_with):
    method = 'def ping(self, node: str = DEFAULT_SERVER) -> int:\n        """Ping."""\n'
    text = generate_with("def whoami", f"{method}    async def whoami")
    assert f"    {method}        return self._background.run(self._client.ping(node))" in text
    exec(text, {})


def test_a_method_by_hand_must_get_a_new_parameter(generate_with):
    with pytest.raises(SystemExit, match="event_store needs the parameters"):
        generate_with("        types: ", "        other: int = 0,\n        types: ")


def test_a_new_method_of_the_event_store_is_translated(generate_with):
    method = """async def _count(self) -> int:
        # A comment about await.
        keys = [key async for key in self._log.list_keys(b"")]
        return await asyncio.to_thread(len, keys)

    async def forget_lost_keys"""
    translated = """    def _count(self) -> int:
        # A comment about await.
        keys = list(self._log.list_keys(b""))
        return len(keys)
"""
    assert translated in generate_with("async def forget_lost_keys", method, ASYNC_STORE, STORE)


def test_a_method_that_needs_an_event_loop_is_not_translated(generate_with):
    with pytest.raises(SystemExit, match=r"EventStore\.forget_lost_keys uses asyncio"):
        generate_with("count = 0", "count = await asyncio.sleep(0, 0)", ASYNC_STORE, STORE)


def test_a_change_of_the_iteration_reaches_the_synchronous_consumer(generate_with):
    modules = "quorumlog.client.consuming.consumer", "quorumlog.client.blocking.consumer"
    translated = """    def __next__(self) -> ConsumedRecord[V]:
        member = self._member
        if member is not None:
            now_s = member.now_s  # Python 3.11 calls an attribute faster from a variable
            if now_s() >= member.step_at_s:
                self._cursor.clear()
        while (record := self._cursor.take_one()) is None:
            if not self._wait(None):
                raise StopIteration
"""
    assert translated in generate_with("_cursor.take()", "_cursor.take_one()", *modules)


@pytest.mark.parametrize(
    ("original", "translated"),
    [
        ('await log("await AsyncLog")  # async too', 'log("await AsyncLog")  # async too'),
        ('f("é", await to_thread(g(1).h, a, b=2))', 'f("é", g(1).h(a, b=2))'),
        ("f([x async for x in a], b[0])", "f(list(a), b[0])"),
        ("[x async for x in a if x]", "[x for x in a if x]"),
        ("a: Awaitable[list[list[int]]] | None", "a: list[list[int]] | None"),
        ("a: 'AsyncTable' = f('AsyncTable')", "a: 'Table' = f('AsyncTable')"),
    ],
)
def test_the_translation_follows_the_syntax(original, translated):
    method = blocking.translate(f"    async def f(self):\n        {original}")
    assert method == f"    def f(self):\n        {translated}"
