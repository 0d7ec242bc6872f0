"""A restored cluster returns to its replicas, and reports what is missing until then."""

import subprocess
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

import quorumlog
from quorumlog import AsyncClient, back_up_node, restore_node
from quorumlog.backups import new_cluster
from support.command_line import COMMAND
from support.scrapes import node_in, scrape, three_nodes
from support.waiting import until

REPLICAS = {"one": 1, "two": 2, "default": 3, "quorumlog-locks": 3}


@pytest.mark.slow
async def test_topics_return_to_their_replicas(tmp_path: Path) -> None:
    async with three_nodes(tmp_path / "old") as old, AsyncClient(old[0].address) as client:
        for name, replicas in (("one", 1), ("two", 2), ("default", 0)):
            await client.create_topic(name, replicas=replicas)
            await client.append_at(name, 0, 0, [b"value"])
        async with client.lock("nightly"):
            pass
    backups = [tmp_path / f"backup-{number}" for number in range(3)]
    for node, backup in zip(old, backups, strict=True):
        back_up_node(node.config.data_dir, backup)
    restore_node(backups, tmp_path / "a")

    async with AsyncExitStack() as stack:
        nodes = [await stack.enter_async_context(node_in(tmp_path / "a", election_timeout_ms=300))]
        client = await stack.enter_async_context(AsyncClient(nodes[0].address))

        async def has(under_replicated: int, *replicas: int) -> bool:
            topics = [await client.describe_topic(name) for name in REPLICAS]
            return (
                tuple(len(each.partitions[0].replicas) for each in topics) == replicas
                and (await client.cluster_status()).partitions_under_replicated == under_replicated
                and (await scrape(*nodes))("under_replicated_partitions") == under_replicated
            )

        async def join(name: str) -> None:
            node = node_in(tmp_path / name, bootstrap_expect=0, join=(nodes[0].gossip_address,))
            nodes.append(await stack.enter_async_context(node))

        await until(lambda: has(0, 1, 1, 1, 1), 60)
        await join("b")
        await until(lambda: has(2, 1, 2, 1, 1), 60)
        (problem,) = [
            each for each in (await client.cluster_status()).problems if "Repl" in each.name
        ]
        assert "2 partitions have too few replicas" in problem.message
        await join("c")
        await until(lambda: has(0, *REPLICAS.values()), 60)
        assert {each.name: each.replicas for each in await client.list_topics()} == REPLICAS


@pytest.mark.parametrize(("limit", "is_warned"), [(70, True), (71, False)])
def test_a_new_cluster_warns_if_its_partitions_exceed_the_limit_of_open_files(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    limit: int,
    is_warned: bool,
) -> None:
    with quorumlog.open(tmp_path / "log", key_index=True) as log:
        log.append(b"value", key=b"key")
    monkeypatch.setattr(new_cluster, "descriptor_limit", lambda: limit)
    quorumlog.import_logs({"keyed": tmp_path / "log"}, tmp_path / "node")
    assert ("open_files_needed" in caplog.text) == is_warned


@pytest.mark.slow
def test_the_command_line_prints_the_warning_of_open_files(tmp_path: Path) -> None:
    quorumlog.open(tmp_path / "log", key_index=True).close()
    limited = ["sh", "-c", 'ulimit -n 70 && exec "$@"', "sh", *COMMAND]
    arguments = ["import", "log", "--topic", "keyed", "--data-dir", "node"]
    result = subprocess.run(
        [*limited, *arguments], cwd=tmp_path, capture_output=True, text=True, check=True
    )
    assert "open_files_needed" in result.stderr
