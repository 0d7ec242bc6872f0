"""A real Kafka as a system under test."""

import json
import time
from base64 import urlsafe_b64encode
from contextlib import contextmanager

from bench.slow_disk import SlowDisk
from examples.local_cluster import free_address
from support.comparison.system import System
from support.kafka_brokers import BrokerPlace, running_brokers
from support.kafka_java import compiled_programs
from support.kafka_wire import schema

_PASSWORD = "trial"
_PREFERRED_ELECTION = 0

_FAST_AGEING = {
    "log.initial.task.delay.ms": 0,
    "log.retention.check.interval.ms": 200,
    "log.cleaner.backoff.ms": 200,
    "remote.log.manager.task.interval.ms": 200,
    "transaction.abort.timed.out.transaction.cleanup.interval.ms": 200,
}


class RealKafka(System):
    name = "Kafka"

    def __init__(self, directory, addresses, *, sasl_address=None, **options):
        super().__init__(addresses, **options)
        self._directory = directory
        self._sasl_address = sasl_address

    def with_sasl(self):
        """The same broker at its port for SASL."""
        return RealKafka(self._directory, [self._sasl_address], password=_PASSWORD)

    async def create_uploading_topic(self, topic, partitions=1):
        settings = {"remote.storage.enable": "true", "local.retention.ms": "500"}
        await self.create_topic(topic, partitions, settings)

    async def is_uploaded(self, topic, partition, end):
        segments = (self._directory / "kafka-1" / f"{topic}-{partition}").glob("*.log")
        return min((int(each.stem) for each in segments), default=0) >= end

    @contextmanager
    def silent_bucket(self):
        switch = self._directory / "bucket" / "silent"
        switch.touch()
        try:
            yield
        finally:
            switch.unlink()

    async def new_token(self, user, lifetime_s):
        """By default, Kafka takes a JSON Web Token without a signature."""
        parts = {"alg": "none"}, {"sub": user, "exp": time.time() + lifetime_s}
        encoded = (urlsafe_b64encode(json.dumps(each).encode()).rstrip(b"=") for each in parts)
        return b".".join(encoded).decode() + "."

    async def start_leader_move(self, topic, partition, leader):
        """Put the leader last among the replicas, and elect the first."""
        leader_id = self.addresses.index(leader) + 1
        replicas = [(leader_id + step) % 3 + 1 for step in range(3)]
        async with self.wire(leader) as wire:
            pb = schema("alter_partition_reassignments", 0)
            order = pb.ReassignablePartition(partition_index=partition, replicas=tuple(replicas))
            topics = (pb.ReassignableTopic(name=topic, partitions=(order,)),)
            await wire.call(pb.AlterPartitionReassignmentsRequest(topics=topics))

            pb = schema("elect_leaders", 2)
            topics = (pb.TopicPartitions(topic=topic, partitions=(partition,)),)
            await wire.call(
                pb.ElectLeadersRequest(election_type=_PREFERRED_ELECTION, topic_partitions=topics)
            )


@contextmanager
def one_broker(directory):
    """A broker on loopback with tiered storage, whose topics age within a second."""
    place, sasl_address = BrokerPlace(), free_address()
    (directory / "bucket").mkdir()
    sasl = _sasl_settings(place, sasl_address)
    tiering = {
        "remote.log.storage.system.enable": "true",
        "remote.log.storage.manager.class.name": "FolderStorage",
        "rsm.config.folder": directory / "bucket",
        "remote.log.metadata.manager.listener.name": "PLAINTEXT",
        "rlmm.config.remote.log.metadata.topic.replication.factor": 1,
        "rlmm.config.remote.log.metadata.topic.min.isr": 1,
        "rlmm.config.remote.log.metadata.topic.num.partitions": 1,
    }
    with running_brokers(directory, [place], _FAST_AGEING | sasl | tiering, compiled_programs()):
        yield RealKafka(directory, [place.address], sasl_address=sasl_address)


@contextmanager
def one_broker_with_acls(directory):
    """A broker on loopback with an authorizer and SCRAM. The user ``app`` may do everything."""
    place, sasl_address = BrokerPlace(), free_address()
    scram = "org.apache.kafka.common.security.scram.ScramLoginModule required;"
    settings = _sasl_settings(place, sasl_address) | {
        "sasl.enabled.mechanisms": "PLAIN,SCRAM-SHA-256,SCRAM-SHA-512,OAUTHBEARER",
        "listener.name.sasl_plaintext.oauthbearer.sasl.jaas.config": (
            "org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule required "
            'unsecuredLoginStringClaim_sub="broker";'
        ),
        "listener.name.sasl_plaintext.scram-sha-256.sasl.jaas.config": scram,
        "listener.name.sasl_plaintext.scram-sha-512.sasl.jaas.config": scram,
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        # The broker reaches its controller without a login.
        "super.users": "User:app;User:ANONYMOUS",
    }
    with running_brokers(directory, [place], settings):
        yield RealKafka(directory, [sasl_address], password=_PASSWORD)


def _sasl_settings(place, sasl_address):
    return {
        "listeners": f"PLAINTEXT://{place.address},SASL_PLAINTEXT://{sasl_address},"
        f"CONTROLLER://{place.controller}",
        "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,SASL_PLAINTEXT:SASL_PLAINTEXT,"
        "CONTROLLER:PLAINTEXT",
        "sasl.enabled.mechanisms": "PLAIN",
        "listener.name.sasl_plaintext.plain.sasl.jaas.config": (
            "org.apache.kafka.common.security.plain.PlainLoginModule required "
            f'user_app="{_PASSWORD}";'
        ),
    }


@contextmanager
def three_brokers(directory, network):
    """A broker in each namespace of ``network``. Like quorumlog, they acknowledge a record when at
    least two have it on disk."""
    disk = SlowDisk(directory, delay_s=0.5)
    places = [
        BrokerPlace(
            f"{network.address(number)}:9092",
            f"{network.address(number)}:9093",
            (*network.launcher(number), *disk.launcher),
        )
        for number in range(3)
    ]
    settings = {
        "min.insync.replicas": 2,
        "log.flush.interval.messages": 1,
        "auto.leader.rebalance.enable": "false",
    }
    with running_brokers(directory, places, settings):
        yield RealKafka(directory, [each.address for each in places], network=network, disk=disk)
