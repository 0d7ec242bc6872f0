"""The readers of an ordinary topic, other than a plain consumer. Each returns its seconds."""

import contextlib
import csv
import http.client
import json
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any, Final

from bench.failover import caught_up
from bench.peers.system import NODES
from bench.reading import consumers
from bench.reading.records import BATCH_SIZES, check_values
from bench.reading.site import Site, Sites, key_of, topic_of, wait_until
from bench.reading.timings import Timing
from examples.local_cluster import LocalCluster, Place, free_address
from quorumlog.cli.main import run as run_command
from quorumlog.net.channels import open_blocking_channel
from quorumlog.protocol._pb import plain_pb2, proglog_pb2
from quorumlog.types import DEFAULT_TOPIC

_TOPIC: Final = "records"
_MOVING: Final = "moving"
_PROGLOG_SHARE: Final = 5
"""Its stream has a message for each record, so it reads only a fifth of them."""
_ONE_IN_100: Final = b'00","text"'
_TIMEOUT_S: Final = 600.0

_Parse = Callable[[Path], Iterable[bytes]]
_Read = Callable[[str], float]


def on_cluster(sites: Sites) -> Iterator[Timing]:
    http_of = {free_address(): free_address() for _ in range(NODES)}
    places = [Place(at, free_address(), {"QUORUMLOG_HTTP": port}) for at, port in http_of.items()]
    site = sites.start_cluster(LocalCluster(sites.directory / "topics", places=places))
    site.create(_TOPIC)
    values, iterate = site.values, partial(consumers.iterate, site.client)
    selected = [value for value in values if _ONE_IN_100 in value]
    command = partial(_command, site, sites.directory / "output")
    readers: dict[str, _Read] = {
        "a consumer": partial(iterate, values=values),
        "`since`, which all records match": partial(iterate, values=values, since=1),
        "`contains`, which 1 % match": partial(_filtered, site, selected, contains=_ONE_IN_100),
        "`key`, which two match": partial(_filtered, site, values[:2], key=key_of(0)),
        "`to_arrow`": partial(_arrow, site),
        "`quorumlog consume`": partial(command, [], lambda path: path.read_bytes().splitlines()),
        "export to JSON": partial(command, ["--output=json"], _json_values),
        "export to CSV": partial(command, ["--output=csv"], _csv_values),
        "export to Parquet": partial(command, ["--output=parquet"], _parquet_values),
        "HTTP, pages of 1 MiB": partial(_http, site, http_of),
        "gRPC, `Records/Read`": partial(_plain_grpc, site),
    }
    for name, read in readers.items():
        yield Timing(name, "3 nodes", len(values), partial(_in_topic, read, _TOPIC))

    count = len(values) // _PROGLOG_SHARE
    site.client.create_topic(DEFAULT_TOPIC)
    for batch in BATCH_SIZES:
        site.append(DEFAULT_TOPIC, site.records[:count], batch)
    yield Timing("proglog's `ConsumeStream`", "3 nodes", count, partial(_proglog, site, count))

    site.create(_MOVING, replicas=2)
    catch_up = partial(_in_topic, partial(_catch_up, site), _MOVING)
    yield Timing("a new replica", "3 nodes", len(values), catch_up)


def _in_topic(read: _Read, name: str, batch: int) -> float:
    return read(topic_of(name, batch))


def _filtered(
    site: Site,
    expected: list[bytes],
    topic: str,
    key: bytes | None = None,
    contains: bytes | None = None,
) -> float:
    """Until the end of the search, which is later than its last match."""
    began_s = time.perf_counter()
    with site.client.consumer(topic, follow=False, key=key, contains=contains) as consumer:
        found: list[Any] = [record.value for record in consumer]
        took_s = time.perf_counter() - began_s
    check_values(found, expected)
    return took_s


def _arrow(site: Site, topic: str) -> float:
    began_s = time.perf_counter()
    with site.client.consumer(topic, follow=False) as consumer:
        table = consumer.to_arrow().read_all()
        took_s = time.perf_counter() - began_s
    check_values(table["value"].to_pylist(), site.values)
    return took_s


def _command(site: Site, output: Path, options: list[str], parse: _Parse, topic: str) -> float:
    """In this process, because the start of an interpreter would take most of the time."""
    arguments = ["consume", topic, f"--server={site.leader(topic)}", *options]
    with output.open("w", encoding="utf-8") as file, contextlib.redirect_stdout(file):
        began_s = time.perf_counter()
        exit_code = run_command(arguments)
        took_s = time.perf_counter() - began_s
    if exit_code:
        raise RuntimeError(f"quorumlog {' '.join(arguments)} has exited with {exit_code}")
    check_values(parse(output), site.values)
    return took_s


def _json_values(path: Path) -> list[bytes]:
    return [json.loads(line)["value"].encode() for line in path.read_bytes().splitlines()]


def _csv_values(path: Path) -> list[bytes]:
    with path.open(encoding="utf-8", newline="") as file:
        return [row["value"].encode() for row in csv.DictReader(file)]


def _parquet_values(path: Path) -> list[bytes]:
    import pyarrow.parquet  # not at the top, where it would add to the memory of other parts

    return list(pyarrow.parquet.read_table(path)["value"].to_pylist())


def _http(site: Site, http_of: Mapping[str, str], topic: str) -> float:
    found: list[str] = []
    connection = http.client.HTTPConnection(http_of[site.leader(topic)], timeout=_TIMEOUT_S)
    with contextlib.closing(connection):
        began_s, position = time.perf_counter(), "from=earliest"
        while True:
            connection.request("GET", f"/v1/topics/{topic}/records?limit=10000&{position}")
            page = json.load(connection.getresponse())
            found += [record["value"] for record in page["records"]]
            if page["at_end"]:
                break
            position = f"cursor={page['cursor']}"
        took_s = time.perf_counter() - began_s
    check_values(map(str.encode, found), site.values)
    return took_s


def _plain_grpc(site: Site, topic: str) -> float:
    with open_blocking_channel(site.leader(topic), None) as channel:
        read = channel.unary_stream(
            "/quorumlog.v1.Records/Read",
            plain_pb2.ReadRequest.SerializeToString,
            plain_pb2.ReadResponse.FromString,
        )
        began_s = time.perf_counter()
        responses = read(plain_pb2.ReadRequest(topic=topic), _TIMEOUT_S)
        found = [record.value for response in responses for record in response.records]
        took_s = time.perf_counter() - began_s
    check_values(found, site.values)
    return took_s


def _proglog(site: Site, count: int, batch: int) -> float:
    """The service has one topic, in which the large batches follow the others."""
    request = proglog_pb2.ConsumeRequest(offset=count * BATCH_SIZES.index(batch))
    with open_blocking_channel(site.leader(DEFAULT_TOPIC), None) as channel:
        read = channel.unary_stream(
            "/log.v1.Log/ConsumeStream",
            proglog_pb2.ConsumeRequest.SerializeToString,
            proglog_pb2.ConsumeResponse.FromString,
        )
        began_s = time.perf_counter()
        found = [response.record.value for response in islice(read(request, _TIMEOUT_S), count)]
        took_s = time.perf_counter() - began_s
    check_values(found, site.values[:count])
    return took_s


def _catch_up(site: Site, topic: str) -> float:
    """From the request for a third replica until it has all records. It is then removed again."""
    client = site.client

    def has_replicas(count: int) -> bool:
        partition = client.describe_topic(topic).partitions[0]
        return len(partition.replicas) == count and not partition.wanted

    replicas = client.describe_topic(topic).partitions[0].replicas
    address = next(
        node.address for node in client.cluster_status().nodes if node.id not in replicas
    )
    began_s = time.perf_counter()
    client.alter_topic(topic, replicas=3)
    site.runner.run(caught_up(site.cluster.node_at(address), topic, len(site.values)))
    took_s = time.perf_counter() - began_s
    wait_until(partial(has_replicas, 3), f"the third replica of {topic}")
    segments = _segments(site)
    client.alter_topic(topic, replicas=2)
    wait_until(lambda: has_replicas(2) and _segments(site) < segments, f"the removal from {topic}")
    return took_s


def _segments(site: Site) -> int:
    """A replica that returned before its segments were deleted might have nothing to copy."""
    return sum(len(list(node.data.glob("groups/*/*.log"))) for node in site.cluster.nodes)
