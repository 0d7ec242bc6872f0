from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from deploy.programs import program, run
from deploy.sandbox import Network
from support.faults.namespaces import Namespaces, NotPossible


@pytest.fixture
def network(tmp_path: Path) -> Iterator[Network]:
    """Five network namespaces. Skips the test if sandboxes cannot run in them."""
    with ExitStack() as stack:
        try:
            namespaces = stack.enter_context(Namespaces(5))
        except NotPossible as error:
            pytest.skip(str(error))
        trial = run(
            program("bwrap"), "--unshare-pid", "--bind", "/", "/", "--proc", "/proc", "true"
        )
        if trial.returncode:
            pytest.skip(trial.stderr)
        yield stack.enter_context(closing(Network(namespaces, tmp_path)))
    for log in sorted(tmp_path.glob("*.log")):
        print(log.name, log.read_text(), sep="\n")  # pytest shows it if the test has failed
