"""The Dockerfile. No test builds the image."""

import tomllib

import pytest

from deploy import image
from deploy.programs import ROOT
from deploy.sandbox import Network, Sandbox


def test_the_build_context_has_what_the_package_is_built_from_and_nothing_else() -> None:
    pyproject = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))
    project, wheel = pyproject["project"], pyproject["tool"]["hatch"]["build"]["targets"]["wheel"]
    needed = {"pyproject.toml", project["readme"], *project["license-files"]}
    needed |= {path.split("/")[0] for path in wheel["only-include"]}
    needed |= {wheel["hooks"]["custom"]["path"], "tools/compile_loops.py"}
    _, first, *rules = (ROOT / ".dockerignore").read_text("utf-8").splitlines()
    assert first == "*"
    assert {rule[1:] for rule in rules if rule.startswith("!")} == needed
    assert rules[-1] == "**/*.so"

    arguments = dict(line.split("=") for line in image.instructions("ARG"))
    assert set(arguments["EXTRAS"].split(",")) <= set(project["optional-dependencies"])


@pytest.mark.slow
@pytest.mark.cluster
@pytest.mark.parametrize("user", [image.USER, 1234])
def test_the_default_command_runs_one_node_that_stops_as_process_1(
    network: Network, user: int
) -> None:
    volume = network.volume("data", (image.USER, image.GROUP), image.VOLUME_MODE)
    container = Sandbox(network, 0, image.ENVIRONMENT, user, {image.VOLUME: volume})
    container.start([*image.ENTRYPOINT, *image.COMMAND])
    container.wait_ready()
    container.quorumlog("topic", "create", "orders")
    assert container.stop() == 0
    assert (volume / "data/node.json").exists()
