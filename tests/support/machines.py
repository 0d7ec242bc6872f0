"""A node in a real process, with its own data directory and file of settings."""

import json
import shutil
import subprocess

from examples.local_cluster import free_address
from examples.local_cluster.health import serves
from support.command_line import COMMAND, environment_for
from support.forked_command import popen
from support.waiting import wait_for


class Machine:
    def __init__(self, directory, name):
        self.name, self.listen, self.gossip = name, free_address(), free_address()
        self.home = directory / name
        self.data, self.config = self.home / "data", directory / f"{name}.toml"
        self.output = directory / f"{name}.log"
        self.process = None

    def configure(self, seeds, expect, **more):
        settings = {"name": self.name, "listen": self.listen, "gossip": self.gossip, "http": "off"}
        settings |= {"data_dir": str(self.data), **more}
        settings |= {"join": [each.gossip for each in seeds], "bootstrap_expect": expect}
        self.config.write_text("".join(f"{k} = {json.dumps(v)}\n" for k, v in settings.items()))

    def start(self, arguments=()):
        with self.output.open("ab") as output:
            self.process = popen(
                [*COMMAND, *(arguments or ["serve", "--config", str(self.config)])],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                env=environment_for([]),
                start_new_session=True,
            )

    def wait_serving(self):
        wait_for(self.name, lambda: self.process.poll() is not None or serves(self.listen))
        assert self.process.poll() is None, self.output.read_text()

    def kill(self):
        if self.process is not None:
            self.process.kill()
            self.process.wait()

    def lose(self):
        self.kill()
        shutil.rmtree(self.data)
