"""Where the total of a node's memory comes from, and what a node does near it."""

import os
import re
import sys
from urllib.request import urlopen

import pytest

from examples.local_cluster import LocalCluster, free_address
from quorumlog import AsyncClient, ConfigError, NodeConfig
from quorumlog.node.core import core_config
from quorumlog.node.memory_total import find_budgets
from quorumlog.runtime.budgets import Budgets
from support.waiting import until

MIB = 1 << 20
MACHINE_BYTES = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
V2 = "30 20 0:26 / /cg rw shared:4 - cgroup2 cgroup2 rw\n"
V1 = "31 20 0:27 {} /cg rw - cgroup cgroup rw,memory\n"
NO_LIMIT = 9223372036854771712
LIMIT = 768 * MIB


def machine(root, groups, mounts, files):
    for name, text in {"proc/self/cgroup": groups, "proc/self/mountinfo": mounts, **files}.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"{text}\n")
    return str(root)


LIMITED = {
    "container": ("0::/", V2, {"cg/memory.max": LIMIT, "cg/memory.stat": "anon 5"}),
    "unit": ("0::/s/q.service", V2, {"cg/s/q.service/memory.max": LIMIT}),
    "slice": ("0::/s/q", V2, {"cg/s/q/memory.max": "max", "cg/s/memory.max": LIMIT}),
    "MemoryHigh": ("0::/", V2, {"cg/memory.max": 2 * LIMIT, "cg/memory.high": LIMIT}),
    "space": ("0::/", V2.replace("/cg", r"/c\040g"), {"c g/memory.max": LIMIT}),
    "version 1": ("4:memory:/d/a\n0::/", V1.format("/d/a"), {"cg/memory.limit_in_bytes": LIMIT}),
    "hidden ancestor": (
        "4:memory:/d/a",
        V1.format("/d/a"),
        {
            "cg/memory.limit_in_bytes": NO_LIMIT,
            "cg/memory.stat": f"rss 5\nhierarchical_memory_limit {LIMIT}",
        },
    ),
}
UNLIMITED = {
    "no groups": ("", "", {}),
    "version 2": ("0::/", V2, {"cg/memory.max": "max"}),
    "version 1": ("4:memory:/", V1.format("/"), {"cg/memory.limit_in_bytes": NO_LIMIT}),
    "another's mount": ("4:memory:/a", V1.format("/b"), {"cg/memory.limit_in_bytes": LIMIT}),
    "outside its namespace": ("0::/../a", V2, {"cg/memory.max": LIMIT}),
}


@pytest.mark.parametrize("case", LIMITED)
def test_the_total_is_the_lowest_limit_of_the_control_groups(tmp_path, case):
    root = machine(tmp_path, *LIMITED[case])
    assert find_budgets(None, has_own_process=True, root=root) == Budgets(LIMIT, LIMIT)


@pytest.mark.parametrize("case", UNLIMITED)
def test_without_a_limit_only_the_machine_can_run_out(tmp_path, case):
    found = find_budgets(None, has_own_process=True, root=machine(tmp_path, *UNLIMITED[case]))
    assert found == Budgets(min(2048 * MIB, MACHINE_BYTES // 2), MACHINE_BYTES)


@pytest.mark.parametrize(
    ("setting", "has_own_process", "workers", "total_mib", "limit_mib"),
    [
        (None, True, 2, 352, 352),
        (None, True, 8, 256, 88),
        (None, False, 1, 384, 0),
        (512 * MIB, False, 1, 512, 0),
        (512 * MIB, True, 1, 512, 512),
        (4096 * MIB, True, 1, 4096, 768),
    ],
)
def test_the_part_of_a_process(tmp_path, setting, has_own_process, workers, total_mib, limit_mib):
    root = machine(tmp_path, *LIMITED["container"])
    found = find_budgets(setting, has_own_process=has_own_process, workers=workers, root=root)
    assert found == Budgets(total_mib * MIB, limit_mib * MIB)


def test_a_setting_in_another_unit_is_refused():
    with pytest.raises(ConfigError, match="memory_bytes must be 268435456"):
        NodeConfig(memory_bytes=512)


def test_a_chosen_object_cache_keeps_its_size():
    def cache_bytes(**settings):
        config = core_config(NodeConfig(**settings), None, None, budgets=Budgets(512 * MIB))
        return config.tiering.cache_bytes

    assert (cache_bytes(), cache_bytes(object_cache_bytes=200 * MIB)) == (32 * MIB, 200 * MIB)


@pytest.mark.slow
@pytest.mark.cluster
def test_workers_divide_the_setting(tmp_path):
    http = free_address()
    settings = {"QUORUMLOG_MEMORY_BYTES": str(LIMIT), "QUORUMLOG_WORKERS": "2"}
    with (
        LocalCluster(tmp_path, 1, settings | {"QUORUMLOG_HTTP": http}),
        urlopen(f"http://{http}/metrics") as response,
    ):
        totals = re.findall(rb"^quorumlog_memory_total_bytes\S* (.*)", response.read(), re.M)
    assert set(map(float, totals)) == {352 * MIB}


@pytest.mark.slow
@pytest.mark.cluster
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
async def test_a_table_that_outgrows_the_memory_is_reported_and_the_remedy_works(tmp_path):
    async def reported():
        problems = (await client.cluster_status()).problems
        return [each.message for each in problems if each.name == "LowMemory"]

    with LocalCluster(tmp_path, 1, {"QUORUMLOG_MEMORY_BYTES": str(256 * MIB)}) as cluster:
        (node,) = cluster.nodes
        async with AsyncClient(node.listen) as client:
            assert not await reported()
            for number in range(160):
                await client.table("large").put(str(number), os.urandom(MIB))
            await until(reported)
            assert "large is the largest" in (await reported())[0]
            node.kill()
            node.start({"QUORUMLOG_MEMORY_BYTES": str(1024 * MIB)})
            node.wait_serving()
            await client.table("large").get("0")
            assert not await reported()
