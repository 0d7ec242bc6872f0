"""Copies each record once, as a member of a group, with librdkafka. SIGTERM makes it leave.

Arguments: the servers, the input, the output, the group, a name of its own, and the group protocol.
"""

import signal
import sys
import threading
from contextlib import closing

from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition

_WAIT_S = 120


def main(servers, source, target, group, name, protocol):
    stopped = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopped.set())
    common = {"bootstrap.servers": servers, "enable.metrics.push": False}
    settings = {"group.id": group, "client.id": name, "group.protocol": protocol}
    settings |= {"auto.offset.reset": "earliest", "enable.auto.commit": False}
    if protocol == "classic":
        settings |= {"partition.assignment.strategy": "cooperative-sticky"}
        settings |= {"heartbeat.interval.ms": 500}
    producer = Producer(common | {"transactional.id": name})
    retried(producer.init_transactions)
    with closing(Consumer(common | settings)) as consumer:
        # With callbacks, the partitions change only inside a poll, and never during a transaction.
        consumer.subscribe([source], on_assign=ignore, on_revoke=ignore)
        while not stopped.is_set():
            record = consumer.poll(0.1)
            if record is not None and not record.error():
                copy(consumer, producer, record, target)


def ignore(consumer, partitions):
    pass


def copy(consumer, producer, record, target):
    offsets = [TopicPartition(record.topic(), record.partition(), record.offset() + 1)]
    member = consumer.consumer_group_metadata()
    producer.begin_transaction()
    producer.produce(target, record.value(), record.key(), record.partition())
    try:
        retried(producer.send_offsets_to_transaction, offsets, member)
        retried(producer.commit_transaction)
    except KafkaException as error:
        if not error.args[0].txn_requires_abort():
            raise
        retried(producer.abort_transaction)
        consumer.seek(TopicPartition(record.topic(), record.partition(), record.offset()))


def retried(call, *arguments):
    while True:
        try:
            return call(*arguments, _WAIT_S)
        except KafkaException as error:
            if not error.args[0].retriable():
                raise


if __name__ == "__main__":
    main(*sys.argv[1:])
