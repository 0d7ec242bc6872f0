"""The class of each kind of client."""

from typing import Final

from sim.kafka import beginners, members, producers, readers, seeds
from sim.kafka.clients import Client
from sim.seats import programs
from sim.seats import seeds as seated
from sim.transactions import seeds as transactional
from sim.transactions.producers import Copier, Straggler, WriterOfVersion1, WriterOfVersion2
from sim.transactions.readers import CommittedReader, NativeReader

PROFILES: Final[dict[str, type[Client | NativeReader | programs.NativeMember]]] = {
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
    transactional.WRITER_1: WriterOfVersion1,
    transactional.WRITER_2: WriterOfVersion2,
    transactional.COPIER: Copier,
    transactional.STRAGGLER: Straggler,
    transactional.COMMITTED: CommittedReader,
    transactional.UNCOMMITTED: readers.Reader,
    transactional.NATIVE: NativeReader,
    seated.CONSUMER: programs.Consumer,
    seated.PIPELINE: programs.Pipeline,
    seated.NATIVE_MEMBER: programs.NativeMember,
}
