"""A single node: records after ``kill -9``, and configurations with which it must not start."""

import json
import shutil
import socket
import subprocess
from pathlib import Path

import pytest

from examples.local_cluster import NodeProcess, free_address, serves
from quorumlog import __version__
from support.command_line import COMMAND, environment_for, serve, succeed
from support.waiting import wait_for


def assert_refused(
    result: "subprocess.CompletedProcess[str]", *words: str, returncode: int = 1
) -> None:
    """Check the exit code, and that stderr has no traceback and ends with a line that contains
    ``words``."""
    assert result.returncode == returncode, result.stderr
    assert "Traceback" not in result.stderr
    last = result.stderr.strip().splitlines()[-1]
    for word in words:
        assert word in last


def own_ports() -> dict[str, str]:
    """Return settings with free ports, because the default ports may be in use on this machine."""
    return {
        "QUORUMLOG_LISTEN": free_address(),
        "QUORUMLOG_GOSSIP": free_address(),
        "QUORUMLOG_HTTP": free_address(),
    }


@pytest.mark.slow
def test_serve_without_flags_keeps_all_records_after_kill_9(tmp_path: Path) -> None:
    settings = own_ports()
    server = settings["QUORUMLOG_LISTEN"]
    lines = [f"line {number}" for number in range(1000)]

    def run_and_kill(*command: str, stdin: str = "") -> str:
        with (tmp_path / "output").open("ab") as output:
            node = subprocess.Popen(
                [*COMMAND, "serve"],
                cwd=tmp_path,
                env=environment_for([]) | settings,
                stdout=output,
                stderr=output,
            )
        try:
            wait_for("the node", lambda: serves(server))
            return succeed([server], *command, stdin=stdin)
        finally:
            node.kill()
            node.wait()

    run_and_kill("topic", "create", "kept")
    run_and_kill("produce", "kept", stdin="\n".join(lines) + "\n")
    consumed = run_and_kill("consume", "kept", "--from", "earliest")
    assert consumed.splitlines() == lines
    assert (tmp_path / "quorumlog-data").is_dir()


def test_a_second_node_with_the_same_data_directory_is_refused(
    node: NodeProcess, tmp_path: Path
) -> None:
    result = serve(tmp_path, "--data-dir", str(node.data), settings=own_ports())
    assert_refused(result, str(node.data), "--data-dir")
    assert serves(node.listen)


@pytest.mark.parametrize("port", ["listen", "gossip"])
def test_an_error_names_a_port_that_another_node_uses(
    node: NodeProcess, tmp_path: Path, port: str
) -> None:
    used = getattr(node, port)
    result = serve(tmp_path, f"--{port}", used, settings=own_ports())
    assert_refused(result, used)


def test_an_error_names_a_port_that_another_program_uses(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        used = f"127.0.0.1:{other.getsockname()[1]}"
        result = serve(tmp_path, "--listen", used, settings=own_ports())
    assert_refused(result, used, "--listen")


def test_a_file_as_data_directory_is_refused(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("mine")
    result = serve(tmp_path, "--data-dir", "file", settings=own_ports())
    assert_refused(result, "file", "--data-dir")
    assert (tmp_path / "file").read_text() == "mine"


def test_a_data_directory_that_cannot_be_written_is_refused(tmp_path: Path) -> None:
    # A directory without write permission would not stop a test that runs as root.
    result = serve(tmp_path, "--data-dir", "/proc/quorumlog", settings=own_ports())
    assert_refused(result, "/proc/quorumlog", "--data-dir")


def test_an_error_for_an_unknown_setting_names_the_most_similar_one(
    tmp_path: Path,
) -> None:
    (tmp_path / "node.toml").write_text('data_dri = "data"\n')
    result = serve(tmp_path, "--config", "node.toml", settings=own_ports())
    assert_refused(result, "data_dri", "data_dir", returncode=2)
    assert not (tmp_path / "quorumlog-data").exists()


def test_an_error_names_an_invalid_value_in_the_environment(tmp_path: Path) -> None:
    settings = own_ports() | {"QUORUMLOG_SEGMENT_BYTES": "12"}
    assert_refused(serve(tmp_path, settings=settings), "segment_bytes", "12", returncode=2)
    assert not (tmp_path / "quorumlog-data").exists()


@pytest.mark.slow
def test_a_second_node_with_the_same_node_id_is_refused(node: NodeProcess, tmp_path: Path) -> None:
    copy = tmp_path / "copy"
    copy.mkdir()
    shutil.copy(node.data / "node.json", copy)
    (copy / "groups").mkdir()
    result = serve(tmp_path, "--data-dir", str(copy), "--join", node.gossip, settings=own_ports())
    assert_refused(result, "another process runs with the node id")
    assert serves(node.listen)


@pytest.mark.slow
def test_a_data_directory_of_another_cluster_is_refused(node: NodeProcess, tmp_path: Path) -> None:
    other = NodeProcess("other", tmp_path / "other", listen=free_address(), gossip=free_address())
    other.start()
    try:
        other.wait_serving()
        succeed([other.listen], "topic", "create", "theirs")
    finally:
        other.terminate()
    result = serve(
        tmp_path, "--data-dir", str(other.data), "--join", node.gossip, settings=own_ports()
    )
    assert_refused(result, "cluster", returncode=78)
    assert "theirs" not in succeed([node.listen], "topic", "list")


def test_a_single_node_ends_within_seconds_after_sigterm(node: NodeProcess) -> None:
    assert node.terminate(timeout_s=5) == 0, node.last_output()


@pytest.mark.long
def test_the_first_log_line_names_the_release_and_the_loops(tmp_path: Path) -> None:
    launcher = ["env", "QUORUMLOG_NO_EXTENSIONS=1", "QUORUMLOG_LOG_FORMAT=json"]
    node = NodeProcess(
        "n", tmp_path, listen=free_address(), gossip=free_address(), launcher=launcher
    )
    node.start()
    try:
        node.wait_serving()
    finally:
        node.terminate()
    lines = [json.loads(line) for line in node.last_output(1000).splitlines()]
    assert lines[0]["version"] == __version__
    assert lines[0]["loops"] == "plain (QUORUMLOG_NO_EXTENSIONS is set)"
    assert not any("loops" in line or line["event"] == "unknown_variable" for line in lines[1:])
