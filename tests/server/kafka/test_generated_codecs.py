"""The codecs of Kafka's messages are those that tools/kafka_messages.py writes."""

import pytest

from tools import kafka_messages


@pytest.mark.long
@pytest.mark.skipif(not kafka_messages.clients_jar().exists(), reason="needs tools/kafka.sh")
def test_the_codecs_are_up_to_date():
    assert kafka_messages.present() == kafka_messages.generated(), "run `make codecs`"
