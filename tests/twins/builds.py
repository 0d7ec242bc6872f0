"""Skips the tests that need compiled loops or a compiler. `--no-skips` makes them fail in CI."""

import os
from unittest.mock import patch

import pytest

from quorumlog.log.format import loops
from tools import compile_loops

FLAW = loops._flaw_of_build(str(compile_loops.SOURCES))

# The tests of the compiled loops also run while all other tests use the twins.
with patch.dict(os.environ, {compile_loops.SWITCH: ""}):
    _OBSTACLE = compile_loops.obstacle()

needs_compiled_loops = pytest.mark.skipif(bool(FLAW), reason=f"the loops are plain: {FLAW}")
needs_compiler = pytest.mark.skipif(bool(_OBSTACLE), reason=f"no loop can be compiled: {_OBSTACLE}")
