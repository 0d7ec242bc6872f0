"""The class of each kind of client."""

from typing import Final

from sim.kafka import beginners, members, producers, readers, seeds
from sim.kafka.clients import Client

PROFILES: Final[dict[str, type[Client]]] = {
    seeds.LIBRDKAFKA: producers.LibrdkafkaProducer,
    seeds.JAVA: producers.JavaProducer,
    seeds.KAFKA_PYTHON: producers.KafkaPythonProducer,
    seeds.ACKS_ALL: producers.Producer,
    seeds.ACKS_1: producers.LeaderAckProducer,
    seeds.ACKS_0: producers.NoAckProducer,
    seeds.KAFKAJS: readers.KafkaJsReader,
    seeds.KAFKA_GO: readers.KafkaGoReader,
    seeds.QUIX: readers.QuixRestorer,
    seeds.FAUST: readers.FaustRestorer,
    seeds.CREATOR: beginners.KafkaGoWriter,
    seeds.MEMBER: members.Member,
    seeds.ASSIGNER: members.Consumer,
}
