"""The recipe for a secure cluster works: its commands run in one shell, and start real nodes."""

import shutil
import sys

import pytest

from docs.examples import ROOT
from docs.one_shell import check_page

PAGE = ROOT / "docs" / "operations" / "security.md"
PORTS = [7400, 7401, 7480, 7946]


@pytest.mark.slow
@pytest.mark.cluster
@pytest.mark.skipif(sys.platform != "linux", reason="needs several loopback addresses")
@pytest.mark.skipif(not shutil.which("curl"), reason="needs curl")
def test_the_commands_of_the_page_make_a_secure_cluster(tmp_path, monkeypatch):
    monkeypatch.setenv("no_proxy", "*")
    check_page(PAGE, tmp_path, PORTS, timeout_s=110)
