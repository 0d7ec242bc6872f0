"""Where the total of a node's memory comes from, and what a node does near it."""

import os
import re
import sys
from urllib.request import urlopen

import pytest

from examples.local_cluster import LocalCluster, free_address
from quorumlog import AsyncClient, ConfigError, NodeConfig
from quorumlog._base.runtime.budgets import Budgets
from quorumlog.server.node.core import core_config
from quorumlog.server.node.memory_total import find_budgets
from support.events import logged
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


def meminfo(total_bytes):
    return f"MemTotal:       {total_bytes // 1024} kB\nMemFree:           1024 kB"


def inherited(limit_bytes):
    return f"rss 5\nhierarchical_memory_limit {limit_bytes}\nhierarchical_memsw_limit 7"


LIMITED = {
    "container": ("0::/", V2, {"cg/memory.max": LIMIT, "cg/memory.stat": "anon 5"}),
    "unit": ("0::/s/q.service", V2, {"cg/s/q.service/memory.max": LIMIT}),
    "MemoryHigh": ("0::/", V2, {"cg/memory.max": 2 * LIMIT, "cg/memory.high": LIMIT}),
    "space": ("0::/", V2.replace("/cg", r"/c\040g"), {"c g/memory.max": LIMIT}),
    "version 1": ("4:memory:/d/a\n0::/", V1.format("/d/a"), {"cg/memory.limit_in_bytes": LIMIT}),
    "unit in a larger slice": (
        "0::/s/q",
        V2,
        {"cg/s/q/memory.max": LIMIT, "cg/s/memory.max": LIMIT + MIB},
    ),
    "container that fills its pod": (
        "0::/pod/c",
        V2,
        {"cg/pod/c/memory.max": LIMIT, "cg/pod/memory.max": LIMIT},
    ),
    "Docker with lxcfs": ("0::/", V2, {"cg/memory.max": LIMIT, "proc/meminfo": meminfo(LIMIT)}),
    "unit in LXC": ("0::/q", V2, {"cg/q/memory.max": LIMIT, "proc/meminfo": meminfo(2 * LIMIT)}),
    "namespace of version 1": (
        "4:memory:/\n1:name=systemd:/\n0::/../runtime",
        V1.format("/"),
        {"cg/memory.limit_in_bytes": LIMIT, "cg/memory.stat": inherited(LIMIT)},
    ),
}
SHARED = {
    "slice": ("0::/s/q", V2, {"cg/s/q/memory.max": "max", "cg/s/memory.max": LIMIT}),
    "smaller slice": ("0::/s/q", V2, {"cg/s/q/memory.max": 2 * LIMIT, "cg/s/memory.high": LIMIT}),
    "unit without accounting": (
        "4:memory:/s\n1:name=systemd:/s/q",
        V1.format("/"),
        {"cg/s/memory.limit_in_bytes": LIMIT},
    ),
    "pod without a limit": (
        "4:memory:/kubepods/pod/c",
        V1.format("/kubepods/pod/c"),
        {"cg/memory.limit_in_bytes": NO_LIMIT, "cg/memory.stat": inherited(LIMIT)},
    ),
    "LXC": ("0::/s/q", V2, {"cg/memory.max": LIMIT, "proc/meminfo": meminfo(LIMIT)}),
    "LXC with a hidden limit": (
        "0::/s/q",
        V2,
        {"cg/memory.max": "max", "proc/meminfo": meminfo(LIMIT)},
    ),
    "LXC without groups": ("", "", {"proc/meminfo": meminfo(LIMIT)}),
}
UNLIMITED = {
    "no groups": ("", "", {}),
    "version 2": ("0::/", V2, {"cg/memory.max": "max"}),
    "version 1": ("4:memory:/", V1.format("/"), {"cg/memory.limit_in_bytes": NO_LIMIT}),
    "another's mount": ("4:memory:/a", V1.format("/b"), {"cg/memory.limit_in_bytes": LIMIT}),
    "empty meminfo": ("", "", {"proc/meminfo": meminfo(0)}),
    "outside its namespace": ("0::/../a", V2, {"cg/memory.max": LIMIT}),
}


@pytest.mark.parametrize("case", LIMITED)
def test_the_total_is_the_lowest_limit_of_the_control_groups(tmp_path, case):
    root = machine(tmp_path, *LIMITED[case])
    assert find_budgets(None, has_own_process=True, root=root) == Budgets(LIMIT, LIMIT)


@pytest.mark.parametrize("case", SHARED)
def test_a_node_leaves_half_of_a_shared_limit_to_others(tmp_path, case):
    root = machine(tmp_path, *SHARED[case])
    assert find_budgets(None, has_own_process=True, root=root) == Budgets(LIMIT // 2, LIMIT)


@pytest.mark.parametrize(
    ("files", "source"),
    [
        (LIMITED["unit"], "/cg/s/q.service/memory.max"),
        (SHARED["slice"], "/cg/s/memory.max"),
        (SHARED["LXC with a hidden limit"], "/proc/meminfo"),
    ],
)
@pytest.mark.parametrize("has_own_process", [True, False])
def test_a_setting_above_the_limit_is_used_with_a_warning(tmp_path, files, source, has_own_process):
    root = machine(tmp_path, *files)
    with logged("memory_bytes_above_limit") as warnings:
        for setting in (LIMIT, LIMIT + 1):
            found = find_budgets(setting, has_own_process=has_own_process, root=root)
            assert found.total_bytes == setting
    warning = warnings.get_nowait()
    assert (warning["memory_bytes"], warning["limit_bytes"]) == (LIMIT + 1, LIMIT)
    assert (warning["source"], warnings.empty()) == (source, True)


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


@pytest.mark.slow
@pytest.mark.cluster
async def test_a_setting_above_the_machine_is_reported_and_the_remedy_works(tmp_path):
    async def reported():
        problems = (await client.cluster_status()).problems
        return [each.message for each in problems if each.name == "LowMemory"]

    with LocalCluster(tmp_path, 1, {"QUORUMLOG_MEMORY_BYTES": str(2 * MACHINE_BYTES)}) as cluster:
        (node,) = cluster.nodes
        async with AsyncClient(node.listen) as client:
            await until(reported)
            assert "sizes its buffers for" in (await reported())[0]
            node.kill()
            node.start({"QUORUMLOG_MEMORY_BYTES": str(LIMIT)})
            node.wait_serving()
            assert not await reported()
