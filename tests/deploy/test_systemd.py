"""The systemd unit and the messages of sd_notify. The tests take the place of systemd."""

import os
import re
import secrets
import shlex
import signal
import socket
import sys
from collections.abc import Iterator
from configparser import ConfigParser
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from deploy.programs import DEPLOY, output, program, run
from deploy.sandbox import PREFIX, Network, Sandbox
from quorumlog import NodeConfig
from quorumlog.server.node.main import NOT_A_MEMBER, WRONG_CONFIGURATION
from quorumlog.server.node.systemd import Notifier, SupervisedNode, watchdog_s
from support.certificates import Issuer
from support.waiting import until, wait_for

UNIT = DEPLOY / "systemd/quorumlog.service"
USER = 990
WAITING = "READY=1\nSTATUS=waiting for a majority of the cluster"
SERVING = "READY=1\nSTATUS=serving"
STOPPING = "STOPPING=1\nSTATUS=stopping"

_parser = ConfigParser(interpolation=None)
_parser.read(UNIT, "utf-8")
SERVICE = _parser["Service"]

on_linux = pytest.mark.skipif(sys.platform != "linux", reason="systemd runs only on Linux")


class Manager:
    """The socket on which systemd receives notifications."""

    def __init__(self, address: str) -> None:
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.bind(address)
        self._socket.setblocking(False)
        self._messages: list[str] = []

    def messages(self) -> list[str]:
        with suppress(BlockingIOError):
            while True:
                self._messages.append(self._socket.recv(4096).decode())
        return self._messages

    def expect(self, message: str) -> None:
        """Wait for it, and forget the messages up to it."""
        wait_for(message, lambda: message in self.messages(), 40)
        del self._messages[: self._messages.index(message) + 1]

    def close(self) -> None:
        self._socket.close()


class Machine:
    """Has the files of deploy/systemd, edited as the manual says."""

    def __init__(self, network: Network, number: int, issuer: Issuer) -> None:
        self.name = f"node-{number + 1}.example.org"
        tls = issuer.issue(self.name, self.name)
        files = {"ca.pem": tls.ca, "node.pem": tls.cert, "node.key": tls.key}
        files = {name: Path(path).read_text() for name, path in files.items()}
        config = UNIT.with_suffix(".toml").read_text("utf-8")
        files["quorumlog.toml"] = config.replace(
            'advertise = "node-1.example.org', f'advertise = "{self.name}'
        )
        variables = UNIT.with_name(Path(SERVICE["EnvironmentFile"]).name).read_text("utf-8")
        variables = variables.replace("# QUORUMLOG_TLS", "QUORUMLOG_TLS")
        variables = variables.replace("node-1.example.org", self.name)

        sockets = network.volume(f"run-{number}")
        self.manager = Manager(f"{sockets}/notify")
        (sockets / "notify").chmod(0o777)
        environment = dict(
            re.findall(r"^(\w+)=(.*)", f"{SERVICE['Environment']}\n{variables}", re.M)
        )
        environment["NOTIFY_SOCKET"] = "/run/systemd/notify"
        environment["WATCHDOG_USEC"] = str(SERVICE.getint("WatchdogSec") * 10**6)
        writable = {"/tmp": network.volume(f"tmp-{number}", mode=0o1777)}
        for parent, key in ("/var/lib", "StateDirectory"), ("/var/log", "LogsDirectory"):
            mode = int(SERVICE[f"{key}Mode"], 8)
            writable[f"{parent}/{SERVICE[key]}"] = network.volume(
                f"{key}-{number}", (USER, USER), mode
            )
        directory = SERVICE["WorkingDirectory"]
        etc = network.volume(f"etc-{number}", (0, USER), 0o750, files, 0o640)
        read_only = {directory: etc, "/run/systemd": sockets}
        self.sandbox = Sandbox(network, number, environment, USER, writable, read_only, directory)

    def command(self, key: str) -> list[str]:
        return shlex.split(SERVICE[key].replace("%H", self.name).replace("$$", "$"))

    def start(self) -> None:
        self.sandbox.start(self.command("ExecStart"))


@pytest.fixture
def machines(network: Network, tmp_path: Path) -> Iterator[list[Machine]]:
    issuer = Issuer(tmp_path / "certs")
    machines = [Machine(network, number, issuer) for number in range(3)]
    network.publish([(machine.name, number) for number, machine in enumerate(machines)])
    with ExitStack() as stack:
        for machine in machines:
            stack.callback(machine.manager.close)
        yield machines


def test_systemd_accepts_the_unit(tmp_path: Path) -> None:
    # It also checks that the program exists.
    unit = tmp_path / UNIT.name
    unit.write_text(UNIT.read_text("utf-8").replace(PREFIX, sys.prefix))
    result = run(program("systemd-analyze"), "verify", unit)
    assert output(result) == ""
    assert UNIT.name not in result.stderr  # an unknown key is only a warning


def test_the_unit_waits_for_its_hook_and_restarts_no_node_that_cannot_run() -> None:
    assert SERVICE["RestartPreventExitStatus"] == f"{WRONG_CONFIGURATION} {NOT_A_MEMBER}"
    (wait_s,) = re.findall(r"--wait (\d+)", SERVICE["ExecStop"])
    assert SERVICE.getint("TimeoutStopSec") > int(wait_s) + 30


@pytest.mark.slow
@pytest.mark.cluster
def test_a_node_starts_without_a_majority_and_asks_before_it_stops(machines: list[Machine]) -> None:
    first, *others = machines
    first.start()
    first.manager.expect(WAITING)
    first.manager.expect("WATCHDOG=1")
    for machine in others:
        machine.start()
    for machine in machines:
        machine.manager.expect(SERVING)
    node, hook = first.sandbox, first.command("ExecStop")
    node.quorumlog("topic", "create", "orders")
    node.quorumlog("produce", "orders", stdin="pear\n")
    admin = node.quorumlog("token", "create", "admin").strip()
    stranger = node.quorumlog("token", "create", "stranger").strip()
    node.quorumlog("permissions", "allow", "admin", "--operator")
    node.quorumlog("permissions", "enable", QUORUMLOG_TOKEN=admin)
    assert "CreateTopic" in "".join(
        (each.sandbox.writable["/var/log/quorumlog"] / "audit.jsonl").read_text()
        for each in machines
    )

    refused = node.run(hook, MAINPID="1", QUORUMLOG_TOKEN=stranger)
    assert refused.returncode == 1
    assert "stranger may not describe cluster" in refused.stderr
    assert output(node.run(hook, MAINPID="1")) == f"{first.name} can be stopped\n"
    assert node.stop() == 0
    first.manager.expect(STOPPING)
    assert output(node.run(hook)) == ""  # without MAINPID, as after a crash

    # After a power failure, the first machine has partitions and no peers.
    for machine in others:
        os.kill(machine.sandbox.pid, signal.SIGKILL)
    first.start()
    first.manager.expect("STATUS=opening partitions")
    first.manager.expect(WAITING)
    others[0].start()
    first.manager.expect(SERVING)
    assert node.quorumlog("consume", "orders") == "pear\n"


@pytest.mark.long
@on_linux
async def test_a_node_pings_the_watchdog_and_sends_each_state_once(tmp_path: Path) -> None:
    name = f"quorumlog-{secrets.token_hex(8)}"
    config = NodeConfig(data_dir=str(tmp_path), listen="127.0.0.1:0", gossip="127.0.0.1:0")
    with closing(Manager(f"\0{name}")) as manager:
        async with SupervisedNode(config, {"NOTIFY_SOCKET": f"@{name}", "WATCHDOG_USEC": "1000"}):
            await until(lambda: SERVING in manager.messages())
            pings = manager.messages().count("WATCHDOG=1")
            await until(lambda: manager.messages().count("WATCHDOG=1") > pings)
        assert manager.messages().count(SERVING) == 1
        assert manager.messages()[-1] == STOPPING


@on_linux
def test_a_missing_or_full_socket_is_logged_once_and_does_not_block() -> None:
    name = f"quorumlog-{secrets.token_hex(8)}"
    with capture_logs() as logs, closing(Notifier(f"@{name}")) as notifier:
        assert [notifier.send("READY=1"), notifier.send("READY=1")] == [False, False]
        with closing(Manager(f"\0{name}")) as manager:
            assert notifier.send("READY=1")
            assert not all(notifier.send("WATCHDOG=1") for _ in range(100_000))
            assert manager.messages()[0] == "READY=1"
            assert notifier.send("WATCHDOG=1")
    assert [log["event"] for log in logs] == ["systemd_not_notified"] * 2


def test_the_watchdog_of_another_process_or_with_an_invalid_timeout_is_ignored() -> None:
    watched = {"WATCHDOG_USEC": "60000000"}
    assert watchdog_s(watched) == watchdog_s(watched | {"WATCHDOG_PID": str(os.getpid())}) == 60
    assert watchdog_s(watched | {"WATCHDOG_PID": str(os.getppid())}) == 0
    assert watchdog_s({}) == watchdog_s({"WATCHDOG_USEC": "-1"}) == 0
