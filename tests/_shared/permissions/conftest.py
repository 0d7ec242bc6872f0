from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from itertools import count

import pytest

from quorumlog import AsyncClient, Client, Rule
from quorumlog.testing import MemoryNode
from support.permissions import token_settings


@dataclass
class Secured:
    """A node with permissions. The tests of a module share it, so each uses its own names."""

    address: str
    token: str
    operator: Client

    def __post_init__(self) -> None:
        self._numbers = count()

    def name(self, prefix: str) -> str:
        return f"{prefix}{next(self._numbers)}"

    def token_of(self, *rules: Rule) -> str:
        """Add ``rules``, and return a new token of their principal."""
        self.operator.permissions.add(*rules)
        return self.operator.permissions.create_token(self.name("token"), rules[0].principal)


@pytest.fixture(scope="module")
def secured(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Secured]:
    with MemoryNode(**token_settings(tmp_path_factory.mktemp("keys"))) as node:
        with Client(node.address, token="") as first:
            token = first.permissions.create_token("ops")
            first.permissions.add(*Rule.operator("ops"))
            first.permissions.enable()
        with Client(node.address, token=token) as operator:
            yield Secured(node.address, token, operator)


@pytest.fixture
async def operator(secured: Secured) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(secured.address, token=secured.token) as client:
        yield client
