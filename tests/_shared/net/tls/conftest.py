from pathlib import Path

import pytest

from support.both_loops import pytest_asyncio_loop_factories  # noqa: F401
from support.certificates import Issuer


@pytest.fixture
def ours(tmp_path: Path) -> Issuer:
    return Issuer(tmp_path / "ours")


@pytest.fixture
def foreign(tmp_path: Path) -> Issuer:
    return Issuer(tmp_path / "foreign")
