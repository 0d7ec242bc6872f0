"""What the Dockerfile says about a container."""

import json
import re
from string import Template

from deploy.programs import DEPLOY

DOCKERFILE = (DEPLOY / "Dockerfile").read_text("utf-8").replace("\\\n", "")


def instructions(name: str) -> list[str]:
    return re.findall(rf"^{name} (.*)", DOCKERFILE, re.MULTILINE)


(VOLUME,) = instructions("VOLUME")
(ENTRYPOINT,) = map(json.loads, instructions("ENTRYPOINT"))
(COMMAND,) = map(json.loads, instructions("CMD"))
USER, GROUP = map(int, instructions("USER")[0].split(":"))
VOLUME_MODE = int(re.search(rf"-m (\d+) {VOLUME}", DOCKERFILE)[1], 8)
ENVIRONMENT = {
    name: Template(value).substitute(PATH="/usr/bin:/bin")
    for name, value in (line.split("=", 1) for line in instructions("ENV"))
}
