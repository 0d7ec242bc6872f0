"""The tutorial works as it is written, with the real flights and real nodes."""

import subprocess
import sys

import pytest

from docs.examples import ROOT
from docs.one_shell import check_page
from examples.flights.dataset import PACKAGE

PAGE = ROOT / "docs" / "start.md"
PORTS = [7401, 7402, 7403, 7481, 7951, 7952, 7953]


@pytest.mark.slow
@pytest.mark.cluster
@pytest.mark.timeout(600)
def test_the_tutorial_leads_from_a_file_to_a_cluster_that_survives_a_kill(tmp_path, monkeypatch):
    # The tutorial does not install this plugin, which prints a warning.
    monkeypatch.setenv("PYTEST_ADDOPTS", "-p no:asyncio")
    download = [sys.executable, "-m", "pip", "download", "--quiet", "--no-deps", PACKAGE]
    if subprocess.call(download, cwd=tmp_path):
        pytest.skip(f"needs {PACKAGE}, which cannot be downloaded")
    check_page(PAGE, tmp_path, PORTS, timeout_s=540)
