"""tools/blocking.py. `make check` compares its result with the source."""

import pytest

from tools import blocking

CLIENT = "quorumlog.client.blocking.client"


@pytest.fixture
def generate_with(monkeypatch):
    def generate(old, new):
        read = blocking._source

        def source(module):
            is_original = module == "quorumlog.client.client"
            return read(module).replace(old, new) if is_original else read(module)

        monkeypatch.setattr(blocking, "_source", source)
        return blocking.generated(CLIENT)

    yield generate
    blocking._classes.cache_clear()
    blocking._origins.cache_clear()


def test_a_new_method_is_forwarded_with_its_docstring_and_imports(generate_with):
    method = 'def ping(self, node: str = DEFAULT_SERVER) -> int:\n        """Ping."""\n'
    text = generate_with("def whoami", f"{method}    async def whoami")
    assert f"    {method}        return self._background.run(self._client.ping(node))" in text
    exec(text, {})


def test_a_method_by_hand_must_get_a_new_parameter(generate_with):
    with pytest.raises(SystemExit, match="event_store needs the parameters"):
        generate_with("        types: ", "        other: int = 0,\n        types: ")
