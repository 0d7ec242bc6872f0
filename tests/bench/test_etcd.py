"""The peer of the benchmarks, where it is installed."""

import shutil
from pathlib import Path

import pytest

from bench.etcd import EtcdClient, etcd_cluster
from bench.figures import Scale
from bench.peers import etcd, steps
from bench.peers.measure import compare
from bench.peers.results import Comparison
from quorumlog._shared.net.channels import open_channel

_RANGE = "/etcdserverpb.KV/Range"


@pytest.mark.long
async def test_a_put_is_in_etcd_when_it_returns(tmp_path: Path) -> None:
    if shutil.which("etcd") is None:
        pytest.skip("etcd is not installed")
    with etcd_cluster(tmp_path) as cluster:
        assert cluster is not None
        address = cluster.leader()
        client = EtcdClient(address)
        await client.put(b"x" * 300)
        await client.close()
        async with open_channel(address) as channel:
            # RangeRequest{bytes key = 1}
            answer = await channel.unary_unary(_RANGE)(b"\x0a\x05bench")
        assert b"x" * 300 in answer


@pytest.mark.long
def test_etcd_is_measured_for_one_record_and_for_a_killed_leader(tmp_path: Path) -> None:
    if shutil.which("etcd") is None:
        pytest.skip("etcd is not installed")
    comparison = Comparison(rounds=1)
    compare([etcd.SYSTEM], tmp_path, Scale(repeats=1, factor=0.02), comparison)
    assert not comparison.has_failures, comparison.problems
    [figures] = comparison.figures.values()
    assert set(figures) == {steps.SINGLE_P50, steps.SINGLE_P99, steps.OUTAGE, steps.SILENCE}


def test_without_etcd_there_is_no_cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    with etcd_cluster(tmp_path) as cluster:
        assert cluster is None
