"""The settings, directories, metrics and status of a node with several workers."""

import asyncio

import pytest

from quorumlog import Node, NodeConfig
from quorumlog._base.runtime.metrics import Histogram, exposition
from quorumlog._base.runtime.system import SystemDisk
from quorumlog.api.admin.machine_status import by_machine, without_repetitions
from quorumlog.client.admin.problems import status_of
from quorumlog.errors import ConfigError, UnusableDirectory
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.server.node.metrics import families as f
from quorumlog.server.node.metrics.conditions import CONDITIONS
from quorumlog.server.node.metrics.workers import merged
from quorumlog.server.node.storage import DataDirectory
from quorumlog.server.node.workers.settings import check_ports, config_of
from quorumlog.server.node.workers.supervisor import Supervisor
from support.scrapes import Scrape


def test_each_further_worker_adds_two_to_the_ports():
    config = NodeConfig(
        data_dir="/d", listen="[::]:7400", advertise="h:17400", stream_port=7401, kafka="h:0"
    )
    found = config_of(config, 3, "a")
    assert (found.listen, found.advertise, found.gossip) == ("[::]:7406", "h:17406", "[::]:7952")
    assert (found.stream_port, found.kafka, found.http) == (7407, "h:0", "off")
    assert (found.name, found.data_dir, found.expect) == ("a+3", "/d/workers/3", 0)
    check_ports(config, 40)


@pytest.mark.parametrize(
    ("settings", "count", "message"),
    [
        ({"gossip": "0.0.0.0:7402"}, 2, "gossip of worker 0 and listen of worker 1"),
        ({}, 41, "http of worker 0 and listen of worker 40"),
        ({"kafka": "127.0.0.1:65534"}, 2, "65535 is the highest"),
    ],
)
def test_ports_that_overlap_or_do_not_exist_are_refused(settings, count, message):
    with pytest.raises(ConfigError, match=message):
        check_ports(NodeConfig(**settings), count)


@pytest.mark.parametrize("count", [0, 257, "2"])
def test_the_number_of_workers_is_checked(count):
    with pytest.raises(ConfigError, match="workers must be"):
        NodeConfig(workers=count)


@pytest.mark.parametrize("has_directory", [False, True])
async def test_a_node_in_a_program_has_no_further_workers(tmp_path, has_directory):
    if has_directory:
        (tmp_path / "workers/1").mkdir(parents=True)
    with pytest.raises(ConfigError, match="quorumlog serve"):
        await Node(NodeConfig(data_dir=tmp_path, workers=1 if has_directory else 2)).start()


@pytest.mark.parametrize("prefix", ["", "a+2-", "b+1-"])
def test_the_directory_of_a_worker_is_refused_in_another_place(tmp_path, prefix):
    DataDirectory.open(SystemDisk(), str(tmp_path), "a+1-").release()
    with pytest.raises(UnusableDirectory, match="only in its place"):
        DataDirectory.open(SystemDisk(), str(tmp_path), prefix)


def test_workers_without_the_identity_of_their_node_are_refused(tmp_path):
    (tmp_path / "workers/1").mkdir(parents=True)
    with pytest.raises(UnusableDirectory, match=r"no node\.json"):
        Supervisor(NodeConfig(data_dir=tmp_path), {}, asyncio.Event())


async def test_one_scrape_has_the_series_of_all_workers():
    series = {
        f.CPU: [((), 2.0)],
        f.READY: [((), 1)],
        f.TOPIC_SIZE: [(("a {b}\n",), 5)],
        f.FLUSH_DURATION: [((), Histogram())],
    }
    text = "".join(line for it in f.CATALOG for line in exposition(it, series.get(it, ()))).encode()
    scrape = Scrape((await merged({0: text, 1: b"", 2: text})).decode())
    assert scrape.by("worker", "worker_up") == {"0": 1, "1": 0, "2": 1}
    assert scrape.by("worker", f.CPU.name) == {"0": 2, "2": 2}
    assert scrape(f.TOPIC_SIZE.name.removeprefix("quorumlog_"), topic="a {b}\n", worker="2") == 5
    assert scrape("disk_flush_duration_seconds_count", worker="2") == 0
    assert [each.labels for each in scrape.matching("node_ready")] == [{}]


def test_the_status_has_the_sums_of_the_workers():
    rates = [{"interval_s": 5, "records_in": each} for each in ([1, 2, 3], [10])]
    merged_node, single = by_machine(
        [
            pb.Node(id="a", name="a", leads=1, stored_bytes=5, free_bytes=9, rates=rates[0]),
            pb.Node(id="a+1-old", standing="removed"),
            pb.Node(id="a+1-x", name="a+1", leads=2, stored_bytes=6, free_bytes=9, rates=rates[1]),
            pb.Node(id="b", name="b"),
        ]
    )
    assert (merged_node.leads, merged_node.stored_bytes, merged_node.free_bytes) == (3, 11, 9)
    assert list(merged_node.rates.records_in) == [1, 2, 13]
    assert [each.name for each in merged_node.workers] == ["a+0", "a+1"]
    assert single == pb.Node(id="b", name="b")


def test_a_problem_of_the_machine_is_reported_once():
    problems = [pb.Problem(name="DiskFull"), pb.Problem(name="Corruption")]
    assert {each.name for each in problems} <= CONDITIONS.keys()
    found = without_repetitions(dict.fromkeys(["a", "a+1-x", "b"], problems))
    assert [each.name for each in found].count("DiskFull") == 2
    assert [each.name for each in found].count("Corruption") == 3


@pytest.mark.parametrize(
    ("down", "message"),
    [
        (["a"], "worker a+0 does not respond"),
        (["a+1"], "worker a+1 does not respond"),
        (["a", "a+1"], "a is down: it has failed"),
    ],
)
def test_a_worker_or_a_machine_that_is_down_is_one_problem(down, message):
    names = ["a", "a+1", "b"]
    nodes = [pb.Node(id=it, name=it, state="failed" if it in down else "alive") for it in names]
    status = pb.ClusterStatus(
        nodes=by_machine(nodes), has_majority=True, reporting_nodes=set(names) - set(down)
    )
    assert [each.message for each in status_of(status).problems] == [message]
