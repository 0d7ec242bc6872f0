"""Nodes of quorumlog as a system under test."""

import json
import secrets
import threading
from contextlib import contextmanager, suppress
from dataclasses import replace

from bench.slow_disk import SlowDisk
from examples.local_cluster import LocalCluster, free_address
from quorumlog import AsyncClient, QuorumlogError, Rule
from quorumlog.testing import Cluster
from support.comparison.system import System
from support.permissions import token_settings
from support.s3_server import running_s3

_LOG = {"QUORUMLOG_LOG_FORMAT": "json", "QUORUMLOG_LOG_LEVEL": "info"}


class OwnNodes(System):
    name = "quorumlog"

    def __init__(self, cluster, addresses, *, bucket_proxy=None, **options):
        super().__init__(addresses, **options)
        self._cluster = cluster
        self._bucket_proxy = bucket_proxy

    async def create_uploading_topic(self, topic, partitions=1):
        async with AsyncClient(*self._cluster.servers) as client:
            await client.create_topic(topic, partitions, config={"local_retention_ms": 500})
        await self.wait_for_topic(topic, partitions)

    async def is_uploaded(self, topic, partition, end):
        whole_lines = self._cluster.nodes[0].output.read_text().split("\n")[:-1]
        uploads = (json.loads(line) for line in whole_lines if '"records_uploaded"' in line)
        return any(
            each["partition"] == f"{topic}/{partition}" and each["next_offset"] >= end
            for each in uploads
        )

    @contextmanager
    def silent_bucket(self):
        answers = threading.Event()

        def hold_reads(method, _path):
            if method == "GET":
                answers.wait()

        self._bucket_proxy.fault = hold_reads
        try:
            yield
        finally:
            answers.set()

    async def new_token(self, user, lifetime_s):
        async with AsyncClient(*self._cluster.servers, token=self.password) as client:
            return await client.permissions.create_token(
                secrets.token_hex(8), principal=user, ttl_s=lifetime_s
            )

    async def start_leader_move(self, topic, partition, leader):
        async with AsyncClient(*self._cluster.servers) as client:
            with suppress(QuorumlogError):
                await client.transfer_leadership(topic, partition)


@contextmanager
def one_node(directory):
    """A node on loopback with a real S3 server, whose topics age within a second."""
    address = free_address()
    with running_s3() as s3, s3.proxy() as proxy:
        settings = {
            "QUORUMLOG_KAFKA": address,
            "QUORUMLOG_OBJECT_STORAGE": s3.new_url(),
            "QUORUMLOG_RETENTION_INTERVAL_MS": "200",
        }
        with LocalCluster(directory, 1, _LOG | s3.environment(proxy.port) | settings) as cluster:
            yield OwnNodes(cluster, [address], bucket_proxy=proxy)


@contextmanager
def one_node_with_sasl(directory):
    with Cluster(1, kafka="auto", **token_settings(directory)) as cluster:
        permissions = cluster.client().permissions
        token = permissions.create_token("app")
        permissions.add(*Rule.operator("app"))
        permissions.enable()
        yield OwnNodes(cluster, [cluster.kafka_servers], password=token)


@contextmanager
def three_nodes(directory, network):
    """A node in each namespace of ``network``."""
    disk = SlowDisk(directory, delay_s=0.5)
    addresses = [f"{network.address(number)}:9092" for number in range(3)]
    places = [
        replace(
            place,
            environment={"QUORUMLOG_KAFKA": address},
            launcher=(*place.launcher, *disk.launcher),
        )
        for place, address in zip(network.places(), addresses, strict=True)
    ]
    # Only scenarios move leaders: neither the slow disk, nor the load of the JVMs, nor the cluster.
    settings = _LOG | {
        "QUORUMLOG_ELECTION_TIMEOUT_MS": "3000",
        "QUORUMLOG_LEADER_RETURN_MS": "3600000",
    }
    with LocalCluster(directory, environment=settings, places=places) as cluster:
        yield OwnNodes(cluster, addresses, network=network, disk=disk)
