"""Reads a whole topic with librdkafka."""

from contextlib import closing

import confluent_kafka

_WAIT_S = 60


def read_to_end(servers, topic, partitions, isolation, start=0):
    """Return the messages up to the end that a consumer with this ``isolation.level`` sees."""
    settings = {
        "bootstrap.servers": servers,
        "group.id": "reader",
        "isolation.level": isolation,
        "enable.partition.eof": True,
        "enable.auto.commit": False,
        "enable.metrics.push": False,
    }
    messages, ended = [], set()
    with closing(confluent_kafka.Consumer(settings)) as consumer:
        consumer.assign([confluent_kafka.TopicPartition(topic, each, start) for each in partitions])
        while len(ended) < len(partitions):
            message = consumer.poll(_WAIT_S)
            if message.error():
                assert message.error().code() == confluent_kafka.KafkaError._PARTITION_EOF
                ended.add(message.partition())
            else:
                messages.append(message)
    return messages
