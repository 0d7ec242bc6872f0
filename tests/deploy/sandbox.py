"""Runs commands as a container engine or systemd does, with bubblewrap.

A command gets a network namespace, a read-only root, its mounts at their real paths, and a user
without capabilities. It is process 1, which ignores the signals that it does not handle. The
Python environment of the tests appears where the image and the unit install quorumlog.
"""

import http.client
import json
import os
import re
import signal
import ssl
import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from deploy.programs import DEPLOY, ROOT, output, program, run
from support.faults.namespaces import Namespaces
from support.waiting import wait_for

PREFIX = re.search(r"-m venv (\S+)", (DEPLOY / "Dockerfile").read_text("utf-8"))[1]

_SYSTEM = ("/usr", "/bin", "/lib", "/lib64")


@dataclass
class Sandbox:
    network: "Network"
    number: int
    """Selects the network namespace. A test changes it to give the sandbox another address."""
    environment: dict[str, str]
    user: int
    writable: dict[str, Path] = field(default_factory=dict)
    read_only: dict[str, Path] = field(default_factory=dict)
    working_directory: str = "/"
    process: "subprocess.Popen[bytes] | None" = None

    @property
    def address(self) -> str:
        return self.network.namespaces.address(self.number)

    @property
    def log(self) -> Path:
        return self.network.directory / f"{self.number}.log"

    @property
    def pid(self) -> int:
        """That of the started command, as this process sees it."""
        pid = self.process.pid
        for _ in ("unshare", "bwrap"):
            pid = int(Path(f"/proc/{pid}/task/{pid}/children").read_text())
        return pid

    def start(self, command: Sequence[str]) -> None:
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(self._wrap(command), stdout=log, stderr=log)
        self.network.processes.append(self.process)

    def stop(self) -> int:
        os.kill(self.pid, signal.SIGTERM)
        return self.process.wait(30)

    def run(
        self, command: Sequence[str], stdin: str = "", **variables: str
    ) -> "subprocess.CompletedProcess[str]":
        return run(*self._wrap(command, **variables), stdin=stdin)

    def quorumlog(self, *arguments: str, stdin: str = "", **variables: str) -> str:
        return output(self.run([f"{PREFIX}/bin/quorumlog", *arguments], stdin, **variables))

    def json(self, *arguments: str, **variables: str) -> Any:
        return json.loads(self.quorumlog(*arguments, "--json", **variables))

    def get(self, port: int, path: str, scheme: str = "HTTP", host: str = "") -> int | None:
        """Return the status, or None without a response. As the kubelet, it has no certificate and
        verifies none."""
        assert self.process.poll() is None, self.log.read_text()
        connection = http.client.HTTPConnection(self.address, port, timeout=5)
        if scheme == "HTTPS":
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
            connection = http.client.HTTPSConnection(self.address, port, timeout=5, context=context)
        try:
            connection.request("GET", path, headers={"Host": f"{host or self.address}:{port}"})
            return connection.getresponse().status
        except OSError:
            return None
        finally:
            connection.close()

    def wait_ready(self, port: int = 7480) -> None:
        wait_for("readiness", lambda: self.get(port, "/readyz") == 200, 40)

    def _wrap(self, command: Sequence[str], **variables: str) -> list[str]:
        python = [sys.base_prefix, sys.prefix, str(ROOT)]
        read_only = {path: path for path in (*_SYSTEM, *python) if os.path.exists(path)}
        read_only[PREFIX] = sys.prefix
        read_only |= {f"/etc/{file.name}": file for file in self.network.etc.iterdir()}
        # bwrap cannot kill the process of another user, but the end of an outer namespace does.
        words = [program("unshare"), "--pid", "--kill-child", "--mount-proc"]
        words += [program("bwrap"), "--unshare-pid", "--as-pid-1", "--clearenv"]
        # The writable ones first, because the repository may be in /tmp.
        for option, mounts in ("--bind", self.writable), ("--ro-bind", read_only | self.read_only):
            for target, source in mounts.items():
                # Otherwise only root could enter the parents.
                for parent in reversed(Path(target).parents[:-1]):
                    words += ["--dir", str(parent)]
                words += [option, str(source), target]
        words += ["--proc", "/proc", "--dev", "/dev", "--remount-ro", "/"]
        words += ["--chdir", self.working_directory]
        # The environment may have been installed from another checkout.
        source = {"PYTHONPATH": str(ROOT / "src")}
        for name, value in (source | self.environment | variables).items():
            words += ["--setenv", name, value]
        words += [program("setpriv"), f"--reuid={self.user}", f"--regid={self.user}"]
        words += ["--clear-groups", "--no-new-privs", "--bounding-set=-all"]
        return [*self.network.namespaces.launcher(self.number), *words, *command]


class Network:
    """The namespaces of some sandboxes, and their host names."""

    def __init__(self, namespaces: Namespaces, directory: Path) -> None:
        self.namespaces = namespaces
        self.directory = directory
        self.processes: list[subprocess.Popen[bytes]] = []
        files = {"hosts": "", "host.conf": "multi on\n", "nsswitch.conf": "hosts: files\n"}
        self.etc = self.volume("etc", files=files)
        self.publish([])

    def publish(self, names: Sequence[tuple[str, int]]) -> None:
        """Replace all host names. Each has the number of its namespace."""
        lines = [f"{self.namespaces.address(number)} {name}\n" for name, number in names]
        (self.etc / "hosts").write_text("".join(["127.0.0.1 localhost\n", *lines]))

    def volume(
        self,
        name: str,
        owner: tuple[int, int] = (0, 0),
        mode: int = 0o755,
        files: Mapping[str, str] | None = None,
        file_mode: int = 0o644,
    ) -> Path:
        """Create a directory, or update it."""
        path = self.directory / name
        path.mkdir(exist_ok=True)
        os.chown(path, *owner)
        path.chmod(mode)
        for file, text in (files or {}).items():
            (path / file).write_text(text)
            os.chown(path / file, *owner)
            (path / file).chmod(file_mode)
        return path

    def close(self) -> None:
        for process in self.processes:
            process.kill()
            process.wait()
